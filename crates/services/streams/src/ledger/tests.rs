use quipu_model::{GapCause, Offset, OffsetGap, TimestampMs};
use quipu_proto::{
    internal::v1::StreamPosition,
    peer::v1::{ClaimTerms, PageSize},
};
use rand::{RngExt, SeedableRng, rngs::SmallRng};

use super::*;
use crate::{id::id_at, page::Room};

fn new_ledger() -> Ledger {
    Ledger::new(LedgerShare::alone(usize::MAX))
}

fn reader(group: u8, consumer: u32, token: u64) -> Reader {
    let (group, consumer) = (vec![group].into(), consumer.to_string().into());
    Reader {
        group,
        consumer,
        token,
    }
}

fn with_group(memory: LedgerShare) -> (Ledger, Effects) {
    let (mut ledger, mut effects) = (Ledger::new(memory), Effects::default());
    let name = reader(0, 0, 0).group;
    assert!(
        ledger
            .create_group(&name, StreamPosition::default(), &mut effects)
            .unwrap()
    );
    (ledger, effects)
}

fn read(
    ledger: &mut Ledger,
    reader: &Reader,
    count: u64,
    effects: &mut Effects,
) -> Result<Vec<EntryId>, BrokerError> {
    let plan = ledger.plan(reader, false)?;
    let offsets = plan.position.next..plan.position.next + count.min(plan.max_count);
    let delivery = Delivery {
        from: plan.position,
        next: offsets.end,
        entries: offsets.clone().map(|it| (id_at(1, it), 100)).collect(),
        is_finished: false,
        is_assumed: false,
    };
    assert!(ledger.deliver(reader, delivery, reader.token as i64, effects)?);
    Ok(offsets.map(|it| id_at(1, it)).collect())
}

fn replayed(records: &[Stored]) -> Ledger {
    let mut ledger = new_ledger();
    for record in records {
        let (key, value) = record.encode();
        ledger.replay(
            Stored::decode(Some(&key), value.as_deref())
                .unwrap()
                .unwrap(),
        );
    }
    ledger
}

#[test]
fn a_consumer_stays_while_it_has_entries_that_its_removal_does_not_name() {
    let (mut ledger, mut effects) = with_group(LedgerShare::alone(usize::MAX));
    let (retired, other) = (reader(0, 0, 1), reader(0, 1, 2));
    let own = read(&mut ledger, &retired, 3, &mut effects).unwrap();
    let foreign = read(&mut ledger, &other, 1, &mut effects).unwrap();
    for (named, dropped, left) in [
        (vec![own[0], own[0], own[1], foreign[0]], 2, (2, 2)),
        (vec![], 0, (2, 2)),
        (own, 1, (1, 1)),
    ] {
        let removing = ledger.remove_consumer_with(&retired, named, &mut effects);
        assert_eq!(removing.unwrap(), dropped);
        let stored = replayed(&effects.records);
        let group = stored.group(&retired.group).unwrap();
        assert_eq!((group.consumers.len(), group.pending.len()), left);
    }
}

#[test]
fn a_group_loses_the_entries_that_a_trim_removes_before_their_delivery() {
    let (mut ledger, mut effects) = with_group(LedgerShare::alone(usize::MAX));
    let ids = read(&mut ledger, &reader(0, 0, 1), 4, &mut effects).unwrap();
    let name = reader(0, 0, 0).group;
    ledger
        .acknowledge(&name, ids[..3].into(), &mut effects)
        .unwrap();
    let measure = |ledger: &mut Ledger| {
        let it = ledger.measure(20).pop().unwrap();
        (
            it.lag,
            it.first_pending,
            it.outcomes.accepted,
            it.outcomes.lost,
        )
    };
    assert_eq!(measure(&mut ledger), (16, Some(ids[3]), 3, 0));
    ledger.follow_log(10, None, OffsetGaps::default(), &mut effects);
    assert_eq!(measure(&mut ledger), (10, None, 0, 6));
    assert_eq!(measure(&mut ledger), (10, None, 0, 0));
    let start = StreamPosition::default();
    ledger.move_group(&name, start, &mut effects).unwrap();
    assert_eq!(measure(&mut ledger), (10, None, 0, 0));
}

fn random_event(ledger: &mut Ledger, random: &mut SmallRng, effects: &mut Effects) {
    let reader = reader(
        random.random_range(0..3),
        random.random_range(0..3),
        random.random(),
    );
    let (group, next) = (&reader.group, random.random_range(0..30));
    let (id, position) = (
        id_at(1, next),
        StreamPosition {
            next,
            ..StreamPosition::default()
        },
    );
    let page = Some(PageSize {
        count: 3,
        bytes: 1000,
    });
    let terms = ClaimTerms {
        page,
        ..ClaimTerms::default()
    };
    let _ = match random.random_range(0..40) {
        0 => ledger.destroy_group(group, effects),
        1..4 => ledger.create_group(group, position, effects).map(drop),
        4..7 => ledger.move_group(group, position, effects),
        7..9 => ledger.remove_consumer(&reader, effects).map(drop),
        9..12 => ledger.delete(vec![id], effects).map(drop),
        12..16 => ledger
            .claim_idle(&reader, (id, terms), 7, effects)
            .map(drop),
        16..18 => ledger
            .read_pending(&reader, (id, Room::of(page)), 8, effects)
            .map(drop),
        18..26 => ledger.acknowledge(group, vec![id, id], effects).map(drop),
        26 => {
            let kept = Kept::From(next / 4);
            ledger.trim(
                Trim {
                    kept,
                    is_approximate: false,
                    end: 30,
                    limit: u64::MAX,
                },
                effects,
            );
            Ok(())
        }
        27 => {
            let (offset, at) = (Offset::new(next), TimestampMs::new(random.random()));
            ledger.follow_log(
                0,
                Some(RecoveredEnd { offset, at }),
                OffsetGaps::default(),
                effects,
            );
            Ok(())
        }
        _ => read(ledger, &reader, 3, effects).map(drop),
    };
}

#[test]
fn records_since_the_start_of_a_rewrite_restore_the_state() {
    for seed in 0..300 {
        let mut random = SmallRng::seed_from_u64(seed);
        let (mut ledger, mut effects) = (new_ledger(), Effects::default());
        let mut events = |count, ledger: &mut Ledger, effects: &mut Effects| {
            (0..count).for_each(|_| random_event(ledger, &mut random, effects));
        };
        events(100, &mut ledger, &mut effects);
        let (start, mut after) = (effects.records.len(), None);
        loop {
            events(10, &mut ledger, &mut effects);
            after = ledger.rewrite(after, &mut effects);
            if after.is_none() {
                break;
            }
        }
        for loaded in [
            replayed(&effects.records),
            replayed(&effects.records[start..]),
        ] {
            assert_eq!(loaded.groups, ledger.groups, "seed {seed}");
            assert_eq!(loaded.head(), ledger.head(), "seed {seed}");
            assert_eq!(loaded.extent, ledger.extent, "seed {seed}");
            assert_eq!(loaded.sizes().1, ledger.sizes().1, "seed {seed}");
        }
    }
}

#[test]
fn repeated_request_gets_its_entries_from_a_new_leader() {
    let (mut ledger, mut effects) = with_group(LedgerShare::alone(usize::MAX));
    read(&mut ledger, &reader(0, 0, 1), 2, &mut effects).unwrap();
    read(&mut ledger, &reader(0, 0, 2), 3, &mut effects).unwrap();
    let loaded = replayed(&effects.records);
    assert_eq!(
        loaded.plan(&reader(0, 0, 1), false).unwrap().repeated,
        Some(0..2)
    );
    assert_eq!(
        loaded.plan(&reader(0, 0, 2), false).unwrap().repeated,
        Some(2..5)
    );
    assert_eq!(loaded.plan(&reader(0, 0, 3), false).unwrap().repeated, None);
}

#[test]
fn assumed_plan_delivers_no_deleted_entry_and_nothing_new_to_a_repeated_request() {
    let (mut ledger, mut effects) = with_group(LedgerShare::alone(usize::MAX));
    let first = reader(0, 1, 7);
    read(&mut ledger, &first, 2, &mut effects).unwrap();
    let from = ledger.plan(&first, false).unwrap().position;
    let assumed = |offset| Delivery {
        from,
        next: offset + 1,
        entries: vec![(id_at(1, offset), 100)],
        is_finished: false,
        is_assumed: true,
    };
    assert!(!ledger.deliver(&first, assumed(2), 0, &mut effects).unwrap());
    ledger.delete(vec![id_at(1, 2)], &mut effects).unwrap();
    let second = reader(0, 2, 8);
    assert!(
        !ledger
            .deliver(&second, assumed(2), 0, &mut effects)
            .unwrap()
    );
    assert!(
        ledger
            .deliver(&second, assumed(3), 0, &mut effects)
            .unwrap()
    );
}

#[test]
fn memory_of_the_node_limits_pending_entries_until_a_ledger_frees_it() {
    let memory = LedgerMemory::new(100_000);
    let (mut first, mut effects) = with_group(memory.share(Default::default()));
    let (mut second, _) = with_group(memory.share(Default::default()));
    read(&mut first, &reader(0, 0, 1), 1000, &mut effects).unwrap();
    let refused = read(&mut second, &reader(0, 0, 1), 1, &mut effects).unwrap_err();
    assert!(refused.message.contains("XACK"), "{refused}");
    assert!(
        second
            .add_consumer(&reader(0, 1, 0), 0, &mut effects)
            .is_err()
    );
    drop(first);
    assert_eq!(
        read(&mut second, &reader(0, 0, 1), 1, &mut effects).unwrap(),
        [id_at(1, 0)]
    );
}

#[test]
fn new_consumer_replaces_the_oldest_one_without_pending_entries() {
    let (mut ledger, mut effects) = with_group(LedgerShare::alone(usize::MAX));
    read(&mut ledger, &reader(0, 0, 1), 1, &mut effects).unwrap();
    for number in 1..=10_000 {
        ledger
            .add_consumer(&reader(0, number, 0), i64::from(number) + 1, &mut effects)
            .unwrap();
    }
    let consumers = &ledger.group(&[0]).unwrap().consumers;
    assert_eq!(consumers.len(), 10_000);
    assert_eq!(
        [b"0", b"1", b"2"].map(|it| consumers.contains_key(&it[..])),
        [true, false, true]
    );
}

#[test]
fn the_gap_of_a_salvage_has_no_entries() {
    let (mut ledger, mut effects) = with_group(LedgerShare::alone(usize::MAX));
    let lost = Offset::new(4)..Offset::new(7);
    let gaps = OffsetGaps::default().with_salvaged(lost, TimestampMs::new(9));
    ledger.follow_log(0, None, gaps, &mut effects);
    assert_eq!(ledger.measure(10)[0].lag, 7);
}

#[test]
fn the_gap_of_a_recovery_has_no_entries() {
    let (mut ledger, mut effects) = with_group(LedgerShare::alone(usize::MAX));
    let (start, end, at) = (Offset::new(4), Offset::new(1 << 38), TimestampMs::new(9));
    let cause = GapCause::Recovery;
    let gaps = OffsetGaps::from_iter([OffsetGap {
        start,
        end,
        at,
        cause,
    }]);
    ledger.follow_log(
        0,
        Some(RecoveredEnd { offset: start, at }),
        gaps,
        &mut effects,
    );
    let end = end.get() + 3;
    assert_eq!(ledger.measure(end)[0].lag, 7);
    let trim = Trim {
        kept: Kept::Last(5),
        is_approximate: false,
        end,
        limit: u64::MAX,
    };
    assert_eq!(ledger.plan_trim(trim), (2, 2));
}

#[test]
fn offsets_that_a_recovery_has_lost_are_delivered_again() {
    let (mut ledger, mut effects) = with_group(LedgerShare::alone(usize::MAX));
    read(&mut ledger, &reader(0, 0, 1), 10, &mut effects).unwrap();
    ledger.delete(vec![id_at(1, 5)], &mut effects).unwrap();
    let (offset, at) = (Offset::new(4), TimestampMs::new(9));
    for expected in [4, 5] {
        ledger.follow_log(
            0,
            Some(RecoveredEnd { offset, at }),
            OffsetGaps::default(),
            &mut effects,
        );
        assert_eq!(ledger.next_offset(&[0]).unwrap(), expected);
        read(&mut ledger, &reader(0, 0, expected), 1, &mut effects).unwrap();
    }
    assert_eq!(ledger.group(&[0]).unwrap().pending.len(), 6);
}

#[test]
fn trimmed_entries_do_not_stop_a_full_group() {
    let (mut ledger, mut effects) = with_group(LedgerShare::alone(usize::MAX));
    let name = reader(0, 0, 0).group;
    let pending = |it: &Ledger| it.group(&name).unwrap().pending.len();
    read(&mut ledger, &reader(0, 0, 1), 99_999, &mut effects).unwrap();
    ledger.trim_extent(99_000);
    ledger.make_room(&name, &mut effects);
    assert_eq!(pending(&ledger), 99_999);

    read(&mut ledger, &reader(0, 0, 2), 1, &mut effects).unwrap();
    ledger.make_room(&name, &mut effects);
    assert_eq!(pending(&replayed(&effects.records)), 1000);
    read(&mut ledger, &reader(0, 0, 3), 1, &mut effects).unwrap();
}
