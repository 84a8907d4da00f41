//! A transaction with streams keeps others out until all its steps have run.

use super::{Leader, command, text};
use crate::{Access, Hold, HoldCall, HoldId, LOST_HOLD, Remainder, Step, session_of};

const STEPS: &[u8] = b"the steps";

fn id(number: u64) -> HoldId {
    let session = session_of(1, 1);
    HoldId { session, number }
}

impl Leader {
    fn ask(&mut self, call: HoldCall) -> bool {
        let call = HoldCall::unpack(&call.pack()).unwrap();
        self.keyspace.hold(call, self.now, &mut self.effects)
    }

    fn acquire(&mut self, number: u64, access: Access, streams: &'static str) -> bool {
        self.ask(HoldCall::Acquire(Hold {
            id: id(number),
            access,
            streams: streams.split(' ').map(Into::into).collect(),
        }))
    }

    fn begin(&mut self, number: u64, line: &str) -> String {
        let remainder = Remainder {
            hold: id(number),
            steps: STEPS.into(),
        };
        let commands = line.split(';').map(|it| command(0, it)).collect();
        text(&self.perform(Step::Leading(commands, Vec::new(), remainder)))
    }

    fn adopt(&mut self) -> Vec<Remainder> {
        self.keyspace.adopt_transactions(session_of(2, 1))
    }
}

#[test]
fn holds_are_granted_in_the_order_of_their_arrival() {
    let mut leader = Leader::new();
    let line = [
        (Access::Read, "a b"),
        (Access::Read, "a"),
        (Access::Append, "b c"),
        (Access::Append, "c"),
        (Access::Read, "b"),
        (Access::Exclusive, "d d"),
        (Access::Exclusive, "d"),
    ];
    let granted = |leader: &mut Leader, from: usize| {
        let asked = (0..).zip(line).skip(from);
        Vec::from_iter(asked.map(|(number, it)| leader.acquire(number, it.0, it.1)))
    };
    let first = granted(&mut leader, 0);
    assert_eq!(first, [true, true, false, true, false, true, false]);
    assert!(leader.ask(HoldCall::Release(id(0))));
    assert_eq!(
        granted(&mut leader, 1),
        [true, true, true, false, true, false]
    );
    assert!(leader.effects.records.is_empty());
}

#[test]
fn single_commands_and_transactions_take_turns_in_groups() {
    use Access::{Append, Exclusive, Single};
    let mut leader = Leader::new();
    let arrivals = [Single, Exclusive, Append, Single, Exclusive, Append, Single];
    let mut left = Vec::from_iter((0..).zip(arrivals));
    let mut turns = Vec::new();
    while !left.is_empty() {
        let granted = left.extract_if(.., |it| leader.acquire(it.0, it.1, "s"));
        let turn = Vec::from_iter(granted.map(|it| it.0));
        assert!(!turn.is_empty());
        for number in &turn {
            assert!(leader.ask(HoldCall::Release(id(*number))));
        }
        turns.push(turn);
    }
    assert_eq!(turns, [&[0][..], &[1], &[3, 6], &[2, 5], &[4]]);
}

#[test]
fn commands_for_keys_wait_for_a_stream_that_a_transaction_can_create() {
    let mut leader = Leader::new();
    assert!(leader.acquire(1, Access::Exclusive, "s"));
    assert_eq!(leader.delay("exists s", None), None);
    leader.begin(1, "incr n");
    assert_eq!(leader.delay("get n", None), None);
    for line in ["exists s", "set s 1", "del n s", "keys *", "dbsize"] {
        assert!(leader.delay(line, None).is_some(), "{line}");
    }

    let ticket = leader.delay("dbsize", None);
    assert!(leader.acquire(2, Access::Exclusive, "t"));
    leader.begin(2, "incr n");
    assert!(leader.ask(HoldCall::Release(id(1))));
    assert_eq!(leader.delay("dbsize", ticket), None);

    leader.advance(7999);
    assert!(leader.delay("dbsize", None).is_some());
    leader.advance(1);
    assert_eq!(leader.delay("dbsize", None), None);
}

#[test]
fn commands_for_keys_fail_instead_of_passing_a_stuck_transaction() {
    let mut leader = Leader::new();
    assert!(leader.acquire(1, Access::Exclusive, "s"));
    leader.begin(1, "incr n");
    leader.advance(8000);
    for line in ["set s 1", "exists s", "del n s", "keys *", "dbsize"] {
        assert!(leader.run(line).starts_with("-TRYAGAIN"), "{line}");
    }
    assert_eq!(leader.run("incr n"), ":2");
    assert_eq!(leader.run("del n"), ":1");
    assert_eq!(leader.run("scan 0"), "0");
    assert!(leader.keyspace.end_hold(id(1), &mut leader.effects));
    assert_eq!(leader.run("dbsize"), ":0");
}

#[test]
fn era_ends_whenever_the_leader_forgets_a_turn() {
    let mut leader = Leader::new();
    let first = leader.keyspace.era();
    assert!(leader.acquire(1, Access::Single, "s"));
    assert!(leader.ask(HoldCall::Release(id(1))));
    assert!(leader.acquire(2, Access::Read, "s"));
    leader.advance(3000);
    assert_eq!(leader.keyspace.era(), first);

    assert!(leader.acquire(3, Access::Single, "s"));
    leader.advance(3000);
    assert_ne!(leader.keyspace.era(), first);

    let mut leader = Leader::new();
    leader.fail_over();
    assert_ne!(leader.keyspace.era(), first);
}

#[test]
fn first_step_runs_only_under_its_hold_and_only_whole() {
    let mut leader = Leader::new();
    assert!(leader.acquire(1, Access::Exclusive, "s"));
    let failed = leader.begin(1, "set k text; incr k");
    assert!(failed.starts_with("-EXECABORT"), "{failed}");
    leader.advance(3000);
    assert_eq!(leader.begin(1, "set k 1"), format!("-{LOST_HOLD}"));
    assert_eq!(leader.run("exists k"), ":0");
    assert!(leader.adopt().is_empty());
    assert!(leader.acquire(2, Access::Exclusive, "s"));
}

#[test]
fn stored_transaction_keeps_its_streams_until_a_leader_has_completed_it() {
    let mut leader = Leader::new();
    assert!(leader.acquire(1, Access::Append, "s"));
    assert_eq!(leader.begin(1, "incr n"), ":1");
    leader.shorten_log(|_| {});
    leader.fail_over();
    leader.advance(2000);
    assert!(leader.ask(HoldCall::Renew(id(1))));
    leader.advance(2000);
    assert!(leader.adopt().is_empty());

    leader.advance(1000);
    let (hold, steps) = (id(1), STEPS.into());
    assert_eq!(leader.adopt(), [Remainder { hold, steps }]);
    assert!(!leader.ask(HoldCall::Release(hold)));
    assert!(!leader.acquire(2, Access::Append, "s"));
    assert!(leader.keyspace.end_hold(hold, &mut leader.effects));
    assert!(leader.acquire(2, Access::Append, "s"));
    leader.fail_over();
    leader.advance(3000);
    assert!(leader.adopt().is_empty());
}

#[test]
fn restarted_node_completes_its_own_transactions_at_once() {
    let mut leader = Leader::new();
    leader.acquire(1, Access::Exclusive, "s");
    leader.begin(1, "incr n");
    leader.fail_over();
    assert!(leader.keyspace.adopt_transactions(id(1).session).is_empty());
    assert_eq!(
        leader.keyspace.adopt_transactions(session_of(1, 2)).len(),
        1
    );
}
