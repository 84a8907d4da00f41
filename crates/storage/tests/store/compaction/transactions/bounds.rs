//! The limits on the memory that transactions take.

use quipu_model::{
    Decision::{Abort, Commit},
    Offset,
};

use super::replica::{Replica, data, marker};

fn with_large_segments() -> Replica {
    let mut replica = Replica::new();
    replica.harness.config.segment_bytes = 1 << 30;
    replica.harness.reopen();
    replica
}

#[test]
fn open_transactions_are_limited_and_never_evicted() {
    let mut replica = with_large_segments();
    replica.write((1..25_000).map(|id| data(id, 0, &[1], 1)));
    assert!(replica.log().can_open_transaction());
    replica.write([data(0, 0, &[1], 1)]);
    assert!(!replica.log().can_open_transaction());
    replica.write((25_000..50_010).map(|id| marker(id, 0, 1, Commit)));
    // The trim closes the segment, and the checkpoint maps the table.
    replica.trim(Offset::new(1));
    replica
        .harness
        .store
        .as_ref()
        .unwrap()
        .checkpoint()
        .unwrap();
    assert_eq!(replica.log().producers().len(), 50_010);
    assert_eq!(replica.log().open_transactions().len(), 25_000);
    replica.write([marker(0, 0, 1, Abort)]);
    assert!(replica.log().can_open_transaction());
}

#[test]
fn many_aborts_split_reads_and_segments() {
    let mut replica = with_large_segments();
    let abort = marker(1, 0, 1, Abort);
    let transaction = [data(1, 0, &[1], 1), abort.clone()];
    replica.append(std::iter::repeat_n(transaction, 10_005).flatten());
    // The oldest uncommitted markers are no longer tracked separately.
    for high_watermark in 0..20 {
        let stable = replica.log().stable_offset(Offset::new(high_watermark));
        assert!(stable.get() <= high_watermark / 2 * 2);
    }
    replica.write(std::iter::repeat_n(abort.clone(), 100_000 - 10_005));
    let (log, stable) = (replica.log(), replica.stable());
    let (read, aborted) = log.read_committed(Offset::ZERO, 2 << 20, stable).unwrap();
    assert_eq!((read.next_offset.get(), aborted.len()), (20_000, 10_000));
    let (_, aborted) = log.read_committed(read.next_offset, 4096, stable).unwrap();
    assert_eq!(aborted.len(), 5);
    assert_eq!(log.state().segments, 1);
    replica.write([abort]);
    assert_eq!(replica.log().state().segments, 2);
}
