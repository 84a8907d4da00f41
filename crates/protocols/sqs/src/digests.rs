//! Digests as hexadecimal text.

use data_encoding::HEXLOWER;
use md5::Md5;
use sha2::{Digest, Sha256};

pub(crate) fn md5(bytes: impl AsRef<[u8]>) -> String {
    HEXLOWER.encode(&Md5::digest(bytes))
}

pub(crate) fn sha256(bytes: impl AsRef<[u8]>) -> String {
    HEXLOWER.encode(&Sha256::digest(bytes))
}
