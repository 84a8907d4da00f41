//! Fuzzes the requests of Redis clients.

use anyhow::{Result, ensure};
use bytes::BytesMut;
use quipu_resp::wire::{Decoder, Limits, Protocol, ProtocolError, Request, Value};

use crate::{
    Target,
    mutate::{Random, mutate},
};

const LIMITS: Limits = Limits::client(16 << 20);
const SAMPLES: [&[u8]; 4] = [
    b"*5\r\n$4\r\nXADD\r\n$1\r\ns\r\n$1\r\n*\r\n$0\r\n\r\n$12\r\n*1\r\n$1\r\na\r\n\xff\r\n",
    b"*0\r\n*-1\r\n*1\r\n$4\r\nPING\r\n",
    b"SET \"a \\x41\\n\\\"\" 'b\\'' EX 10\r\n",
    b"\r\nPING\n",
];

pub(crate) struct Requests;

fn decode(bytes: &[u8], step: usize) -> (Vec<Request>, Option<ProtocolError>) {
    let (mut decoder, mut input, mut all) = (Decoder::default(), BytesMut::new(), Vec::new());
    for part in bytes.chunks(step) {
        input.extend_from_slice(part);
        loop {
            match decoder.decode(&mut input, LIMITS) {
                Ok(Some(request)) => all.push(request),
                Ok(None) => break,
                Err(error) => return (all, Some(error)),
            }
        }
        assert!(decoder.needed() <= LIMITS.bytes + 2);
    }
    (all, None)
}

impl Target for Requests {
    /// Checks that the sizes of reads change no request, and that requests survive an encoding.
    fn feed(&mut self, random: &mut Random) -> Result<()> {
        let mut bytes = [0; 3]
            .map(|_| SAMPLES[random.below(SAMPLES.len())])
            .concat();
        mutate(&mut bytes, random);
        let (whole, error) = decode(&bytes, bytes.len().max(1));
        let (parts, _) = decode(&bytes, 1 + random.below(16));
        ensure!(
            parts.starts_with(&whole) && (error.is_some() || parts == whole),
            "the requests depend on the sizes of reads"
        );
        for request in whole.into_iter().filter(|it| !it.is_skipped()) {
            let mut encoded = BytesMut::new();
            let words = Value::array(request.words(0), |it| Value::Bulk(request.share(it)));
            words.encode(Protocol::Resp2, &mut encoded);
            let (again, _) = decode(&encoded, encoded.len());
            ensure!(
                again.len() == 1 && again[0].words(0).eq(request.words(0)),
                "a request changes when it is encoded"
            );
        }
        Ok(())
    }
}
