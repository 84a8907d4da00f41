//! Compares our codec with batches that other implementations wrote.

use bytes::Bytes;
use quipu_model::{
    LeaderEpoch, Offset, RecordBatch,
    batch::{Compression, Record, RecordHeader},
};

use crate::fixture::{self, Fixture};

/// Returns the batches that the other implementations wrote with this codec.
fn reference_batches(codec: Compression) -> [RecordBatch; 2] {
    macro_rules! golden {
        ($file:literal) => {
            include_bytes!(concat!("../../../../../tests/golden/batch/", $file)).as_slice()
        };
    }
    let both = match codec {
        // The uncompressed batch of the Java client differs from the other one only in the leader
        // epoch.
        Compression::None => [golden!("none.batch"); 2],
        Compression::Gzip => [golden!("gzip.batch"), golden!("java/gzip.batch")],
        Compression::Snappy => [golden!("snappy.batch"), golden!("java/snappy.batch")],
        Compression::Lz4 => [golden!("lz4.batch"), golden!("java/lz4.batch")],
        Compression::Zstd => [golden!("zstd.batch"), golden!("java/zstd.batch")],
    };
    both.map(|bytes| {
        RecordBatch::from_bytes(Bytes::from_static(bytes))
            .expect("a batch of another program is valid")
    })
}

#[test]
fn reference_batches_decode_to_expected_records() {
    let fixture = Fixture::load();
    let expected: Vec<_> = (0..).zip(&fixture.records).map(expected).collect();
    for (codec, batch) in Compression::ALL
        .into_iter()
        .flat_map(|codec| reference_batches(codec).map(|batch| (codec, batch)))
    {
        batch.validate_records().unwrap();
        let header = batch.header();
        assert_eq!(header.compression(), codec);
        let producer = (
            header.producer_id,
            header.producer_epoch,
            header.base_sequence,
        );
        assert_eq!(producer, fixture.producer, "{codec}");
        let records: Vec<_> = batch.records().unwrap().map(Result::unwrap).collect();
        assert_eq!(records, expected, "{codec}");
    }
}

#[test]
fn uncompressed_batch_equals_reference_bytes() {
    // The other implementation writes leader epoch 0. We write -1, because the log sets the epoch.
    let ours = Fixture::load()
        .build(Compression::None)
        .stamped(Offset::ZERO, LeaderEpoch::new(0));
    assert_eq!(
        ours.bytes(),
        reference_batches(Compression::None)[0].bytes()
    );
}

fn expected((offset, fixture): (u64, &fixture::Record)) -> Record {
    let bytes = |b: &Option<Vec<u8>>| b.clone().map(Bytes::from);
    Record {
        offset: Offset::new(offset),
        timestamp: fixture.timestamp,
        key: bytes(&fixture.key),
        value: bytes(&fixture.value),
        headers: fixture
            .headers
            .iter()
            .map(|(key, value)| RecordHeader {
                key: key.clone().into(),
                value: bytes(value),
            })
            .collect(),
    }
}
