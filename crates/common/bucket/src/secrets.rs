//! Encrypts the credentials in a restore point.

use aws_lc_rs::{
    aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey},
    hmac,
};
use prost::Message;
use quipu_proto::internal::v1::Records;

/// The operator's key for the credentials in restore points.
#[derive(Clone)]
pub struct SecretsKey(hmac::Tag);

impl std::fmt::Debug for SecretsKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SecretsKey")
    }
}

impl SecretsKey {
    /// The derivation is fast, so the text must be too long to guess.
    pub const MIN_CHARS: usize = 32;

    /// Derives the key from random text. Returns `None` if the text is too short.
    pub fn new(text: &str) -> Option<Self> {
        let salt = hmac::Key::new(hmac::HMAC_SHA256, b"quipu restore point");
        let text = text.trim_start_matches('\u{feff}').trim();
        (text.len() >= Self::MIN_CHARS).then(|| Self(hmac::sign(&salt, text.as_bytes())))
    }

    /// Returns bytes that identify the key without revealing it.
    pub fn fingerprint(&self) -> Vec<u8> {
        let key = hmac::Key::new(hmac::HMAC_SHA256, self.0.as_ref());
        hmac::sign(&key, b"fingerprint").as_ref()[..8].to_vec()
    }

    fn cipher(&self) -> Option<RandomizedNonceKey> {
        RandomizedNonceKey::new(&AES_256_GCM, self.0.as_ref()).ok()
    }

    /// Returns `None` if the system supplies no random numbers.
    pub fn encrypt(&self, records: &Records) -> Option<Vec<u8>> {
        let mut bytes = records.encode_to_vec();
        let nonce = self
            .cipher()?
            .seal_in_place_append_tag(Aad::empty(), &mut bytes)
            .ok()?;
        Some([&nonce.as_ref()[..], &bytes].concat())
    }

    /// Returns `None` if the records were encrypted with another key.
    pub fn decrypt(&self, encrypted: &[u8]) -> Option<Records> {
        let (nonce, bytes) = encrypted.split_first_chunk::<NONCE_LEN>()?;
        let mut bytes = bytes.to_vec();
        let plain = self
            .cipher()?
            .open_in_place(Nonce::from(nonce), Aad::empty(), &mut bytes);
        Records::decode(&*plain.ok()?).ok()
    }
}

#[cfg(test)]
mod tests {
    use quipu_proto::internal::v1::MetadataRecord;

    use super::*;

    #[test]
    fn only_the_same_key_decrypts_however_its_file_was_saved() {
        let text = "a".repeat(32);
        let records = Records {
            records: vec![MetadataRecord::default()],
        };
        let encrypted = SecretsKey::new(&text).unwrap().encrypt(&records).unwrap();
        let decrypt = |text: &str| SecretsKey::new(text).unwrap().decrypt(&encrypted);
        assert_eq!(decrypt(&format!("\u{feff}{text}\r\n")), Some(records));
        assert_eq!(decrypt(&"b".repeat(32)), None);
        assert!(SecretsKey::new("password").is_none());
    }
}
