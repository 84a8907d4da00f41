//! Trusts a server by the fingerprint of its certificate, or else by a CA.
//!
//! Older clusters have certificates that no CA can make valid for `webpki`: those of version 1,
//! those without a subjectAltName, and those of a CA itself. A pinned server still has to prove
//! that it has the key.

use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::HEXLOWER;
use rustls::{
    CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{self, CryptoProvider, WebPkiSupportedAlgorithms},
    pki_types::{CertificateDer, ServerName, UnixTime},
};
use x509_parser::{parse_x509_certificate, x509::SubjectPublicKeyInfo};

#[derive(Debug)]
pub(super) struct PinsOrRoots {
    /// In the form of [`fingerprint`].
    pins: Vec<String>,
    /// `None` without a CA.
    roots: Option<Arc<WebPkiServerVerifier>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl PinsOrRoots {
    pub(super) fn new(
        pins: &[String],
        roots: RootCertStore,
        provider: &Arc<CryptoProvider>,
    ) -> Result<Self, String> {
        let roots = WebPkiServerVerifier::builder_with_provider(roots.into(), Arc::clone(provider));
        Ok(Self {
            pins: pins
                .iter()
                .map(|it| parse_pin(it))
                .collect::<Result<_, _>>()?,
            roots: roots.build().ok(),
            algorithms: provider.signature_verification_algorithms,
        })
    }

    fn is_pinned(&self, certificate: &CertificateDer<'_>) -> bool {
        self.pins.contains(&fingerprint(certificate))
    }
}

/// Takes the lines of `openssl x509 -fingerprint` and of `keytool -list`, too.
fn parse_pin(text: &str) -> Result<String, String> {
    let digits = text.trim().rsplit(['=', ' ']).next().unwrap_or_default();
    let digits = digits.replace(':', "").to_ascii_lowercase();
    match digits.len() == 2 * SHA256.output_len() && digits.bytes().all(|it| it.is_ascii_hexdigit()) {
        true => Ok(digits),
        false => Err("a pin is no SHA-256 fingerprint: `openssl x509 -noout -fingerprint -sha256 -in FILE` prints that of a certificate".to_owned()),
    }
}

fn fingerprint(certificate: &CertificateDer<'_>) -> String {
    HEXLOWER.encode(digest(&SHA256, certificate).as_ref())
}

fn key_of<'a>(certificate: &'a CertificateDer<'_>) -> Result<SubjectPublicKeyInfo<'a>, Error> {
    let parsed = parse_x509_certificate(certificate).map_err(|_| CertificateError::BadEncoding)?;
    Ok(parsed.1.tbs_certificate.subject_pki)
}

fn explain(error: &Error) -> &'static str {
    use CertificateError::{
        BadSignature, Expired, ExpiredContext, NotValidForName, NotValidForNameContext,
        NotValidYet, NotValidYetContext, UnknownIssuer,
    };
    let Error::InvalidCertificate(error) = error else {
        return "it is invalid";
    };
    match error {
        UnknownIssuer | BadSignature => "it is not pinned, and no trusted CA has signed it",
        NotValidForName | NotValidForNameContext { .. } => "its subjectAltName lacks this host",
        Expired | ExpiredContext { .. } => "it has expired",
        NotValidYet | NotValidYetContext { .. } => "it is not valid yet",
        _ => "it has an old form, such as version 1 or the certificate of a CA",
    }
}

impl ServerCertVerifier for PinsOrRoots {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verified = match &self.roots {
            _ if self.is_pinned(certificate) => Ok(ServerCertVerified::assertion()),
            Some(roots) => roots.verify_server_cert(certificate, chain, name, ocsp, now),
            None => Err(CertificateError::UnknownIssuer.into()),
        };
        verified.map_err(|error| {
            let (cause, fingerprint) = (explain(&error), fingerprint(certificate));
            Error::General(format!("{cause}. Its SHA-256 fingerprint is {fingerprint}"))
        })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if !self.is_pinned(certificate) {
            return crypto::verify_tls12_signature(message, certificate, signed, &self.algorithms);
        }
        let key = key_of(certificate)?.subject_public_key.data;
        let schemes = self.algorithms.mapping.iter();
        let mut algorithms = schemes
            .filter(|it| it.0 == signed.scheme)
            .flat_map(|it| it.1);
        match algorithms.any(|it| {
            it.verify_signature(&key, message, signed.signature())
                .is_ok()
        }) {
            true => Ok(HandshakeSignatureValid::assertion()),
            false => Err(CertificateError::BadSignature.into()),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = key_of(certificate)?.raw.into();
        crypto::verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
    use rustls::{
        ServerConfig, SupportedProtocolVersion,
        crypto::aws_lc_rs::default_provider,
        pki_types::PrivatePkcs8KeyDer,
        sign::{CertifiedKey, SingleCertAndKey},
        version::{TLS12, TLS13},
    };
    use tokio::net::{TcpListener, TcpStream};
    use tokio_rustls::TlsAcceptor;

    use super::*;
    use crate::tls::OutsideTls;

    async fn connect(
        version: &'static SupportedProtocolVersion,
        (certificate, key): (&CertificateDer<'static>, &KeyPair),
        (ca, pin): (&str, Option<&str>),
    ) -> Result<(), String> {
        let provider = Arc::new(default_provider());
        let key = PrivatePkcs8KeyDer::from(key.serialize_der()).into();
        let key = provider.key_provider.load_private_key(key).unwrap();
        let identity = SingleCertAndKey::from(CertifiedKey::new(vec![certificate.clone()], key));
        let config = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[version])
            .unwrap()
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(identity));
        let tls = OutsideTls::load((ca, &Vec::from_iter(pin.map(str::to_owned))), "", "")?;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let tcp = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let accepting =
            TlsAcceptor::from(Arc::new(config)).accept(listener.accept().await.unwrap().0);
        let (connected, _) = tokio::join!(tls.connect("localhost", tcp), accepting);
        connected.map(drop).map_err(|it| it.to_string())
    }

    #[tokio::test]
    async fn a_pin_admits_only_the_holder_of_its_certificate() {
        let [key, other_key] = [(); 2].map(|()| KeyPair::generate().unwrap());
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let old = params.self_signed(&key).unwrap();
        let pin = fingerprint(old.der());
        let as_printed = format!(
            "sha256 Fingerprint={}:{}\n",
            &pin[..2],
            pin[2..].to_uppercase()
        );
        for version in [&TLS12, &TLS13] {
            let server = (old.der(), &key);
            let refusal = connect(version, server, (&old.pem(), None))
                .await
                .unwrap_err();
            assert!(
                refusal.contains("old form") && refusal.contains(&pin),
                "{refusal}"
            );
            connect(version, server, ("", Some(&as_printed)))
                .await
                .unwrap();
            let refusal = connect(version, server, ("", Some(&"0".repeat(64))))
                .await
                .unwrap_err();
            assert!(refusal.contains("not pinned"), "{refusal}");
            let impostor = (old.der(), &other_key);
            let refusal = connect(version, impostor, ("", Some(&pin)))
                .await
                .unwrap_err();
            assert!(refusal.contains("BadSignature"), "{refusal}");
        }
        assert!(parse_pin(&pin[..40]).is_err());
    }
}
