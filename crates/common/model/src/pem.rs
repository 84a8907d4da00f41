//! Explains why a certificate or a key from a common tool cannot be used.

use std::fmt::Debug;

/// Texts in a file, each with its cause and remedy.
const FILES: [(&str, &str); 6] = [
    (
        "ENCRYPTED",
        "the key is encrypted: decrypt it with `openssl pkey -in OLD -out NEW`",
    ),
    (
        "BEGIN OPENSSH",
        "the key is for SSH: create one with `quipu cert` or `openssl genpkey`",
    ),
    (
        "CERTIFICATE REQUEST",
        "the file is a signing request: use the certificate that the CA issued for it",
    ),
    (
        "BEGIN TRUSTED CERTIFICATE",
        "the file has OpenSSL's trust settings: remove them with `openssl x509 -in OLD -out NEW`",
    ),
    (
        "BEGIN PKCS7",
        "the file is in PKCS #7: convert it with `openssl pkcs7 -print_certs -in OLD -out NEW`",
    ),
    (
        "BEGIN PUBLIC KEY",
        "the file contains a public key: use the certificate or the private key",
    ),
];

/// Names in the errors of rustls, each with its cause and remedy.
const ERRORS: [(&str, &str); 5] = [
    (
        "UnsupportedCertVersion",
        "the certificate has X.509 version 1: issue one of version 3, with `quipu cert` or by giving `openssl x509 -req` an -extfile",
    ),
    (
        "CaUsedAsEndEntity",
        "the certificate is that of a CA: use one that a CA has issued, with basicConstraints=CA:FALSE",
    ),
    (
        "UnsupportedSignatureAlgorithm",
        "the certificate is signed with an unsupported algorithm, such as SHA-1: issue one with SHA-256",
    ),
    (
        "UnsupportedCriticalExtension",
        "the certificate has an unknown critical extension: issue one without it",
    ),
    (
        "failed to parse private key",
        "the type of the key is not supported: use RSA with at least 2,048 bits, ECDSA with P-256, P-384 or P-521, or Ed25519",
    ),
];

/// Explains why a file lacks the PEM object that it should have. The result never quotes the file.
pub fn explain_file(contents: &[u8]) -> Option<&'static str> {
    match contents {
        [0x30, 0x80..=0x83, ..] => Some(
            "the file is in DER or PKCS #12: convert it to PEM with `openssl x509 -inform der`, `openssl pkey -inform der` or `openssl pkcs12 -nodes`",
        ),
        [0xfe, 0xed, 0xfe, 0xed, ..] => Some(
            "the file is a Java key store: convert it with `keytool -importkeystore -deststoretype pkcs12` and `openssl pkcs12 -nodes`",
        ),
        _ if contents.contains(&0) => Some("the file is not in UTF-8: save it in that encoding"),
        _ => find(&FILES, &String::from_utf8_lossy(contents)),
    }
}

/// Explains an error of rustls. The library has these causes only as opaque values or as text.
pub fn explain_error(error: &impl Debug) -> Option<&'static str> {
    find(&ERRORS, &format!("{error:?}"))
}

fn find(table: &[(&str, &'static str)], text: &str) -> Option<&'static str> {
    let entry = table.iter().find(|(mark, _)| text.contains(mark));
    entry.map(|(_, explanation)| *explanation)
}
