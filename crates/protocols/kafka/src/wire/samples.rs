//! Tests that the encoding of every message stays the same in every version. The checksums of the
//! encoded bytes are in `samples.txt`.

use std::fmt::Write;

use bytes::Bytes;

use super::messages;

/// A counter that gives each field of a sample a different value.
#[derive(Default)]
pub(crate) struct Count(u8);

impl Count {
    pub(crate) fn next(&mut self) -> u8 {
        // Values below 128 are positive in all types.
        self.0 = self.0 % 126 + 1;
        self.0
    }
}

/// A message in which every field differs from its default.
pub(crate) struct Sample {
    pub(crate) name: &'static str,
    pub(crate) versions: (i16, i16),
    /// Encodes the sample in the given version.
    pub(crate) encode: fn(i16) -> Bytes,
    /// Decodes a message and encodes it again.
    pub(crate) encode_again: fn(Bytes, i16) -> Bytes,
}

/// Creates the [`Sample`] of a generated message.
macro_rules! sample {
    ($module:ident::$name:ident) => {{
        use crate::wire::{Reader, Writer};

        fn encode(message: $module::$name, version: i16) -> bytes::Bytes {
            let mut writer = Writer::default();
            message.encode(&mut writer, version);
            writer.into_frame().concat().split_off(4).into()
        }
        Sample {
            name: stringify!($name),
            versions: $module::$name::VERSIONS,
            encode: |version| encode($module::$name::sample(&mut Default::default()), version),
            encode_again: |bytes, version| {
                let message = $module::$name::decode(&mut Reader::new(bytes), version);
                encode(message.expect(stringify!($name)), version)
            },
        }
    }};
}
pub(crate) use sample;

const GOLDEN: &str = include_str!("samples.txt");

/// If this test fails after a change of a message's description, the change has altered the bytes
/// that clients receive. Only a new message or a new version may change `samples.txt`. The test
/// prints the new contents.
#[test]
fn encoded_bytes_stay_the_same() {
    let mut samples = messages::samples();
    samples.sort_by_key(|sample| sample.name);
    let mut found = String::new();
    for sample in samples {
        write!(found, "{}", sample.name).unwrap();
        for version in sample.versions.0..=sample.versions.1 {
            let bytes = (sample.encode)(version);
            write!(found, " {version}:{:08x}", crc32c::crc32c(&bytes)).unwrap();
        }
        found.push('\n');
    }
    assert!(found == GOLDEN, "the messages are now:\n{found}");
}

#[test]
fn messages_round_trip_in_every_version() {
    for sample in messages::samples() {
        for version in sample.versions.0..=sample.versions.1 {
            let bytes = (sample.encode)(version);
            let again = (sample.encode_again)(bytes.clone(), version);
            assert_eq!(again, bytes, "{} {version}", sample.name);
        }
    }
}
