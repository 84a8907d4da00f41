//! Random sequences of operations. `PROPTEST_CASES` runs more of them.

use proptest::{prelude::*, sample::Index, test_runner::RngSeed};
use quipu_model::{Decision, Offset, ProducerId};
use quipu_storage::io::Disk;

use super::{
    model::Producer,
    replica::{PLAIN, Replica, data, marker},
};
use crate::compaction::harness::Harness;

#[derive(Clone, Debug)]
enum Op {
    /// The producer, the keys, and the length of the values.
    Append(i64, Vec<u8>, usize),
    /// The producer, the changes of its epoch and its transaction number, and the decision.
    Marker(i64, i16, i64, Decision),
    Commit(Index),
    Truncate(Index),
    Trim(Index),
    Checkpoint,
    /// The maximum number of steps.
    Compact(usize),
    ExpireTombstones,
    Install,
    /// The extension, and a bit for each file.
    LoseFiles(&'static str, u64),
    Crash(u64),
}

fn op() -> impl Strategy<Value = Op> {
    let keys = prop::collection::vec(0..6_u8, 1..3);
    let append = (PLAIN..3, keys, prop_oneof![1 => Just(0), 6 => 1..900_usize]);
    let decision = prop_oneof![Just(Decision::Commit), Just(Decision::Abort)];
    let marker = (0..3_i64, -1..2_i16, -1..4_i64, decision);
    let files = (
        prop_oneof![Just(".producers"), Just(".markers")],
        any::<u64>(),
    );
    prop_oneof![
        30 => append.prop_map(|(id, keys, len)| Op::Append(id, keys, len)),
        20 => marker.prop_map(|(id, epoch, number, end)| Op::Marker(id, epoch, number, end)),
        12 => any::<Index>().prop_map(Op::Commit),
        2 => any::<Index>().prop_map(Op::Truncate),
        1 => any::<Index>().prop_map(Op::Trim),
        2 => Just(Op::Checkpoint),
        6 => (1..60_usize).prop_map(Op::Compact),
        4 => Just(Op::ExpireTombstones),
        1 => Just(Op::Install),
        2 => files.prop_map(|(extension, bits)| Op::LoseFiles(extension, bits)),
        3 => any::<u64>().prop_map(Op::Crash),
    ]
}

fn producer(replica: &Replica, id: i64) -> Producer {
    let mut producers = replica.model.producers(replica.model.entries.len());
    producers.remove(&ProducerId::new(id)).unwrap_or_default()
}

fn run(replica: &mut Replica, other: &mut Harness, op: Op) {
    let (committed, len) = (replica.model.committed, replica.model.entries.len());
    let uncommitted = |index: Index| committed + index.index(len - committed + 1);
    match op {
        Op::Append(id, keys, value_len) => {
            let epoch = producer(replica, id).epoch.get();
            replica.append([data(id, epoch, &keys, value_len)]);
        }
        Op::Marker(id, epoch, number, decision) => {
            let known = producer(replica, id);
            let epoch = (known.epoch.get() + epoch).max(0);
            let number = known.last_ended.get().saturating_add_signed(number);
            replica.append([marker(id, epoch, number, decision)]);
        }
        Op::Commit(index) => replica.commit(uncommitted(index)),
        Op::Truncate(index) => replica.truncate(uncommitted(index)),
        Op::Trim(index) => {
            let end = replica.model.high_watermark().get() as usize;
            replica.trim(Offset::new(index.index(end + 1) as u64));
        }
        Op::Checkpoint => replica.checkpoint(),
        Op::Compact(steps) => {
            replica.prepare_compaction();
            let _ = (0..steps).all(|_| replica.harness.manual_compactor.step());
        }
        Op::ExpireTombstones => replica.expire_tombstones(),
        Op::Install => replica.move_to(other),
        Op::LoseFiles(extension, bits) => {
            // Stop the checkpoints, which create and remove files.
            replica.harness.store.take().unwrap().close().unwrap();
            for (at, path) in (0..).zip(replica.files(extension)) {
                if bits.rotate_right(at) & 1 == 1 {
                    replica.harness.disk.remove_file(&path).unwrap();
                }
            }
            replica.harness.open_again();
        }
        Op::Crash(seed) => replica.harness.crash(seed),
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 48,
        rng_seed: RngSeed::Fixed(18),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn log_agrees_with_model(
        seed in any::<u64>(),
        // With the small size, a pass processes only a few keys.
        memory_bytes in prop_oneof![Just(100_usize), Just(1 << 20)],
        ops in prop::collection::vec(op(), 1..250),
    ) {
        let mut replica = Replica::with(Harness::new(seed, memory_bytes));
        let mut other = Harness::new(!seed, memory_bytes);
        for op in ops {
            let is_append = matches!(op, Op::Append(..) | Op::Marker(..));
            run(&mut replica, &mut other, op);
            if !is_append {
                replica.check();
            }
        }
        replica.commit(replica.model.entries.len());
        replica.check();
    }
}
