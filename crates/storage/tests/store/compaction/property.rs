//! Property tests with random sequences of operations.

use proptest::prelude::*;
use quipu_model::{Offset, batch::Compression};

use super::harness::{Harness, NewRecord};

#[derive(Clone, Debug)]
enum Op {
    Append {
        records: Vec<NewRecord>,
        codec: Compression,
        producer: i64,
    },
    Control,
    Checkpoint,
    Purge,
    Steps(usize),
    Compact,
    Wait(u64),
    Read {
        from: u64,
        max_bytes: usize,
    },
    Trim(u64),
    Reopen,
    Crash(u64),
}

fn record() -> impl Strategy<Value = NewRecord> {
    let key = prop_oneof![30 => (0..12_u8).prop_map(Some), 1 => Just(None)];
    let value = prop_oneof![
        4 => prop::collection::vec(any::<u8>(), 0..400).prop_map(Some),
        1 => Just(None)
    ];
    (key, value)
}

fn op() -> impl Strategy<Value = Op> {
    let codec = prop::sample::select(&Compression::ALL[..]);
    let append = (prop::collection::vec(record(), 1..12), codec, -1..4_i64);
    prop_oneof![
        20 => append.prop_map(|(records, codec, producer)| Op::Append { records, codec, producer }),
        1 => Just(Op::Control),
        2 => Just(Op::Checkpoint),
        3 => Just(Op::Purge),
        4 => (1..30_usize).prop_map(Op::Steps),
        4 => Just(Op::Compact),
        2 => (1..15_000_u64).prop_map(Op::Wait),
        4 => (any::<u64>(), 0..5000_usize).prop_map(|(from, max_bytes)| Op::Read { from, max_bytes }),
        1 => any::<u64>().prop_map(Op::Trim),
        1 => Just(Op::Reopen),
        2 => any::<u64>().prop_map(Op::Crash),
    ]
}

fn run(harness: &mut Harness, op: Op) {
    let offset_in = |harness: &Harness, any: u64| {
        let (start, end) = (harness.start(), harness.log.state().end_offset);
        Offset::new(start.get() + any % (end.since(start) + 1))
    };
    match op {
        Op::Append {
            records,
            codec,
            producer,
        } => harness.append(&records, codec, producer),
        Op::Control => harness.control(),
        Op::Checkpoint => harness.store.as_ref().unwrap().checkpoint().unwrap(),
        Op::Purge => harness.purge(),
        Op::Steps(steps) => {
            let _ = (0..steps)
                .take_while(|_| harness.manual_compactor.step())
                .count();
            harness.check();
        }
        Op::Compact => {
            harness.compact();
            harness.check();
        }
        Op::Wait(ms) => harness.clock.advance(std::time::Duration::from_millis(ms)),
        Op::Read { from, max_bytes } => {
            let from = offset_in(harness, from);
            let all = harness.read(harness.start(), 1 << 20);
            let later: Vec<_> = all.into_iter().filter(|r| r.offset >= from).collect();
            assert_eq!(harness.read(from, max_bytes), later);
        }
        Op::Trim(before) => {
            let before = offset_in(harness, before);
            harness.log.trim(before).unwrap();
        }
        Op::Reopen => {
            harness.reopen();
            harness.check();
        }
        Op::Crash(seed) => {
            harness.crash(seed);
            harness.check();
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn compaction_preserves_newest_values(
        seed in any::<u64>(),
        // With the small size, a pass processes only a few keys.
        memory_bytes in prop_oneof![Just(100_usize), Just(1 << 20)],
        ops in prop::collection::vec(op(), 1..80),
    ) {
        let mut harness = Harness::new(seed, memory_bytes);
        for op in ops {
            run(&mut harness, op);
        }
        harness.compact();
        harness.check();
        harness.crash(seed);
        harness.compact();
        harness.check();
        harness.check_compact();
    }
}
