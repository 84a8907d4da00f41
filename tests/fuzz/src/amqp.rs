//! Fuzzes the frames of AMQP, with their tables and properties.

use anyhow::{Result, ensure};
use bytes::BytesMut;
use quipu_amqp::wire::{Frame, decode};

use crate::{
    Target,
    mutate::{Random, mutate},
};

const FRAME_MAX: usize = 4096;

pub(crate) struct Frames {
    /// The type and the payload of each frame.
    samples: Vec<(u8, Vec<u8>)>,
}

fn long(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_be_bytes(), bytes].concat()
}

impl Frames {
    pub(crate) fn new() -> Self {
        let scalars = b"\x01at\x01\x01bs\xff\xfe\x01cl\0\0\0\0\0\0\0\x07\x01dD\x02\0\0\0\x09\x01eV";
        let array = [&b"F"[..], &long(scalars), b"S", &long(b"text")].concat();
        let table = long(&[&scalars[..], b"\x02CCA", &long(&array)].concat());
        let method = |class: u8, id: u8, arguments: &[&[u8]]| {
            (1, [&[0, class, 0, id], &arguments.concat()[..]].concat())
        };
        let samples = vec![
            method(
                10,
                11,
                &[&table, b"\x05PLAIN", &long(b"\0a\0b"), b"\x05en_US"],
            ),
            method(10, 31, &[b"\x07\xff\0\x02\0\0\0\x3c"]),
            method(40, 10, &[b"\0\0\x01e\x05topic\x02", &table]),
            method(50, 10, &[b"\0\0\x01q\x02", &table]),
            method(50, 20, &[b"\0\0\x01q\x01e\x03a.#\0", &table]),
            method(60, 20, &[b"\0\0\x01q\x01t\0", &table]),
            method(60, 40, &[b"\0\0\x01e\x03a.b\x01"]),
            method(60, 120, &[b"\0\0\0\0\0\0\0\x01\x03"]),
            (
                2,
                [
                    &b"\0\x3c\0\0\0\0\0\0\0\0\0\x04\xb1\x40\x04text"[..],
                    &table,
                    b"\x02\x0210\0\0\0\0\0\0\0\x01",
                ]
                .concat(),
            ),
            (3, b"body".to_vec()),
        ];
        for (kind, payload) in &samples {
            let decoded = decode(&mut frame(*kind, payload)[..].into(), FRAME_MAX);
            assert!(
                matches!(decoded, Ok(Some(_))),
                "a sample is invalid: {decoded:?}"
            );
        }
        Self { samples }
    }
}

fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
    [&[kind, 0, 1][..], &long(payload), &[0xce]].concat()
}

impl Target for Frames {
    /// Checks that the headers of accepted properties are written back as they were.
    fn feed(&mut self, random: &mut Random) -> Result<()> {
        let (kind, mut payload) = self.samples[random.below(self.samples.len())].clone();
        mutate(&mut payload, random);
        let mut bytes = frame(kind, &payload);
        if random.chance(8) {
            mutate(&mut bytes, random);
        }
        let mut buffer = BytesMut::from(&bytes[..]);
        while let Ok(Some((_, frame, _))) = decode(&mut buffer, FRAME_MAX) {
            if let Frame::Header { properties, .. } = frame {
                let headers = properties.headers();
                ensure!(
                    headers.without(&[]).finish() == headers,
                    "a table changes when it is copied"
                );
                ensure!(
                    properties.with_headers(&headers).headers() == headers,
                    "the properties lose their table"
                );
            }
        }
        Ok(())
    }
}
