//! Repetitions, failovers, watches, waiters, messages, and the records of earlier releases.

use std::time::Duration;

use quipu_coordinator::{RequestId, Rewritten, StateMachine, StoredRecord};

use super::{Leader, command, step, text};
use crate::{
    MAX_PUSHES_FOR_POP, Origin, Outcome, Record, Reply, Step, Watch, limits::MAX_STEP_BYTES,
};

fn attempt(leader: &mut Leader, number: u64, is_repeat: bool, lines: &[&str]) -> Outcome {
    let origin = Origin {
        session: 7,
        number,
        confirmed_below: number,
        is_repeat,
    };
    leader.send(origin, lines.iter().map(|it| step(0, it)).collect())
}

#[test]
fn repeated_request_gets_its_outcome_after_a_rewrite_and_a_failover() {
    let (mut leader, lines) = (
        Leader::new(),
        ["rpush q a b", "lpop q", "incr n", "blpop none 0", "incr n"],
    );
    let first = attempt(&mut leader, 1, false, &lines);
    assert!(first.is_blocked && first.has_taken && first.replies.len() == 3);
    leader.shorten_log(|_| {});
    leader.fail_over();
    assert_eq!(attempt(&mut leader, 1, true, &lines), first);
    assert_eq!(attempt(&mut leader, 1, true, &[]), first);
    assert_eq!(leader.run("lrange q 0 -1; get n"), "b 1");
}

#[test]
fn late_attempt_takes_nothing_after_a_repeat_a_withdrawal_or_a_confirmation() {
    let cases: [(u64, &[&str]); 3] = [(1, &["lpop q"]), (1, &[]), (2, &["incr n"])];
    for (number, lines) in cases {
        let mut leader = Leader::new();
        attempt(&mut leader, number, true, lines);
        leader.run("rpush q job");
        leader.fail_over();
        assert!(!attempt(&mut leader, 1, false, &["lpop q"]).has_taken);
        assert_eq!(leader.run("llen q"), ":1");
    }
}

#[test]
fn idle_workers_write_nothing_and_leave_nothing() {
    let mut leader = Leader::new();
    leader.run("brpop q 1");
    leader.advance(600_000);
    assert_eq!(
        (leader.keyspace.sizes(), leader.keyspace.next_deadline()),
        ((0, 0), None)
    );
}

const DAY_MS: u64 = 86_400_000;

/// Sends a write without commands in another session than that of `attempt`, which is of node 0.
fn write_in(leader: &mut Leader, session: u64, confirmed_below: u64, is_repeat: bool) {
    let origin = Origin {
        session,
        number: 1,
        confirmed_below,
        is_repeat,
    };
    leader.send(origin, Vec::new());
}

#[test]
fn popped_job_waits_for_its_node_without_a_time_limit() {
    for lines in [["rpush q job", "lpop q"], ["sadd q job", "spop q"]] {
        let mut leader = Leader::new();
        let first = attempt(&mut leader, 1, false, &lines);
        // These are another node, a later start that has withdrawals, and one such withdrawal.
        for (session, confirmed_below, is_repeat) in
            [(1 << 32, 1, false), (8, 0, false), (6, 1, true)]
        {
            write_in(&mut leader, session, confirmed_below, is_repeat);
            leader.advance(DAY_MS);
            assert_eq!(leader.keyspace.next_deadline(), None);
            assert_eq!(leader.keyspace.statistics(0, leader.now).used_bytes, 0);
            leader.shorten_log(|_| {});
            leader.fail_over();
        }
        leader.advance(DAY_MS);
        assert_eq!(attempt(&mut leader, 1, true, &[]), first);
    }
}

#[test]
fn push_that_is_repeated_after_a_day_runs_once() {
    let mut leader = Leader::new();
    for _ in 0..2 {
        attempt(&mut leader, 1, true, &["lpush q job"]);
        leader.advance(DAY_MS);
    }
    assert_eq!(leader.run("llen q"), ":1");
}

#[test]
fn next_start_of_a_node_frees_the_replies_of_the_last_one() {
    for away_ms in [600_000, DAY_MS] {
        let mut leader = Leader::new();
        attempt(&mut leader, 1, false, &["rpush q <5000>", "lpop q"]);
        leader.advance(away_ms);
        assert!(leader.keyspace.sizes().1 > 5000);
        write_in(&mut leader, 8, 1, false);
        leader.advance(600_000);
        assert_eq!(leader.keyspace.sizes().1, 0);
    }
}

#[test]
fn late_request_of_an_earlier_start_keeps_the_jobs_of_the_next_one() {
    let mut leader = Leader::new();
    let first = attempt(&mut leader, 1, false, &["rpush q job", "lpop q"]);
    leader.advance(599_000);
    write_in(&mut leader, 6, 1, false);
    leader.advance(DAY_MS);
    assert_eq!(attempt(&mut leader, 1, true, &[]), first);
}

#[test]
fn session_that_ends_during_a_rewrite_does_not_return_a_job_twice() {
    let withdraw = |leader: &mut Leader| {
        let origin = |number| Origin {
            session: 7,
            number,
            confirmed_below: 1,
            is_repeat: true,
        };
        if leader.send(origin(1), Vec::new()).has_taken {
            leader.send(origin(2), vec![step(0, "lpush q <800>")]);
        }
    };
    for ends_after in 1..=2 {
        let (mut leader, mut portions) = (Leader::new(), 0);
        // The job and the reply of its pop fill one portion each.
        attempt(&mut leader, 1, false, &["rpush q <800>", "lpop q"]);
        withdraw(&mut leader);
        leader.shorten_log(|leader| {
            portions += 1;
            if portions == ends_after {
                for _ in 0..2 {
                    leader.advance(DAY_MS);
                    write_in(leader, 8, 1, false);
                }
            }
        });
        assert!(portions >= ends_after);
        leader.fail_over();
        withdraw(&mut leader);
        assert_eq!(leader.run("llen q"), ":1");
    }
}

#[test]
fn each_pop_can_be_given_back_to_a_full_keyspace() {
    let (mut leader, read) = (
        Leader::new(),
        "lrange l 0 -1; zrange z 0 -1 withscores; smembers s",
    );
    leader.run("rpush l a b c; zadd z 0.1 a 2 b inf c; sadd s 1 2 3");
    let before = leader.run(read);
    leader.keyspace.set_max_bytes(0);
    let pops = "lpop l, rpop l 2, blpop none l 0, brpop l 0, lmpop 1 l left count 9, spop s 2, \
        blmpop 0 1 l right count 2, zpopmin z, zpopmax z 2, bzpopmax z 0, zmpop 1 z min count 2";
    for pop in pops.split(',').map(|it| command(0, it)) {
        let reply = leader.perform(Step::Command(pop.clone()));
        assert_ne!(leader.run(read), before);
        for push in pop.give_back(&reply, &[]) {
            leader.perform(Step::Command(push));
        }
        assert_eq!(leader.run(read), before, "{pop:?}");
        assert!(pop.give_back(&Reply::NullArray, &[]).is_empty());
    }
}

#[test]
fn push_that_its_key_refuses_is_set_aside() {
    let cases = [
        (
            "rpush q a b; lpop q 2",
            "lrange q:unreturned-list 0 -1",
            "a b",
        ),
        ("zadd q 1 a; zpopmin q", "zscore q:unreturned-zset a", ",1"),
        ("sadd q a; spop q", "smembers q:unreturned-set", "a"),
        ("rpush <1024> a; lpop <1024>", "dbsize", ":2"),
    ];
    for (lines, read, expected) in cases {
        let (mut leader, (fill, pop)) = (Leader::new(), lines.split_once(';').unwrap());
        leader.run(fill);
        let reply = leader.perform(step(0, pop));
        leader.run(&format!("set {} text", pop.split(' ').nth(2).unwrap()));
        leader.keyspace.set_max_bytes(0);
        for push in command(0, pop).give_back(&reply, &[]) {
            assert!(text(&leader.perform(Step::Command(push))).contains(":unreturned-"));
        }
        assert_eq!(leader.run(read), expected);
    }
}

#[test]
fn no_contents_of_the_keys_make_a_returned_job_fail() {
    let (mut leader, pop) = (Leader::new(), command(0, "lpop q"));
    leader.run("rpush q a b; pexpire q 5");
    let reply = leader.perform(Step::Command(pop.clone()));
    leader.run("set q:unreturned-list x; sadd q:unreturned-list-2 x");
    leader.skip(10);
    leader.now.confirmed = false;
    let push = Step::Command(pop.give_back(&reply, &[]).remove(0));
    assert_eq!(text(&leader.perform(push)), "q:unreturned-list-3");
    leader.fail_over();
    assert_eq!(leader.run("lrange q:unreturned-list-3 0 -1"), "a");
}

#[test]
fn largest_pop_can_be_given_back() {
    let (mut leader, pop) = (Leader::new(), command(0, "lpop q 12380"));
    for number in 0..12_380 {
        leader.run(&format!("rpush q {number:01000}"));
    }
    let reply = leader.perform(Step::Command(pop.clone()));
    assert_eq!(leader.run("llen q"), ":0");
    for push in pop.give_back(&reply, &[]) {
        leader.perform(Step::Command(push));
    }
    assert_eq!(leader.run("llen q"), ":12380");
    assert!(leader.perform(Step::Command(pop)) == reply);
}

#[test]
fn no_pop_needs_more_pushes_than_its_node_reserves() {
    for bytes in [0, 1, 100, 700_000, 9 << 20] {
        let value = Reply::Bulk(vec![b'x'; bytes].into());
        let member = (value.clone(), Reply::Double(-f64::MIN_POSITIVE));
        let fitting = |size: usize| (20 << 20) / size;
        let members = Reply::Pairs(vec![member; fitting(value.size() + 36)]);
        let values = Reply::Array(vec![value.clone(); fitting(value.size())]);
        for (pop, reply) in [("lpop q 9", values), ("zpopmin q 9", members)] {
            let pushes = command(0, pop).give_back(&reply, &[]).len();
            assert!(pushes >= 2, "{pop} {bytes}");
            let for_largest_step = (pushes - 1) * (MAX_STEP_BYTES / (20 << 20));
            assert!(for_largest_step < MAX_PUSHES_FOR_POP, "{pop} {bytes}");
        }
    }
}

/// Returns whether a transaction runs after something has happened since its `WATCH`.
fn passes_watch(key: &'static str, between: impl FnOnce(&mut Leader)) -> bool {
    let mut leader = Leader::new();
    leader.run("set old 1 px 500");
    let mark = leader.run(&format!("watch {key}"))[1..].parse().unwrap();
    between(&mut leader);
    leader.run(&format!("watch {key}"));
    let watch = Watch {
        database: 0,
        key: key.into(),
        mark,
    };
    leader.perform(Step::Transaction(vec![command(0, "incr n")], vec![watch]));
    leader.run("get n") == "1"
}

#[test]
fn watch_fails_after_a_change_an_expiry_or_a_failover() {
    let after = |key, line| passes_watch(key, |it| drop(it.run(line)));
    assert!(after("old", "set other 1; set old 2 nx") && after("new", "del new; flushall"));
    assert!(!after("old", "set old 1") && !after("old", "flushdb"));
    assert!(!after("new", "rpush new a; lpop new"));
    assert!(passes_watch("old", |it| it.skip(499)) && !passes_watch("old", |it| it.skip(500)));
    assert!(!passes_watch("old", Leader::fail_over));
}

#[test]
fn each_element_wakes_one_waiter_in_order_and_passes_an_absent_one() {
    let (mut leader, pop) = (Leader::new(), command(0, "brpop other q 0"));
    let woken = |it: &mut Leader| Vec::from_iter(it.effects.replies.drain(..).map(|it| it.0.0));
    let wait = |it: &mut Leader, id| {
        it.keyspace.wait(
            RequestId(id),
            &pop,
            Duration::from_secs(5),
            it.now,
            &mut it.effects,
        );
    };
    (1..=5).rev().for_each(|id| wait(&mut leader, id));
    leader.run("rpush q a; del q; zadd other 1 a");
    assert!(woken(&mut leader).is_empty());
    leader.run("rpush q a b");
    assert_eq!(woken(&mut leader), [5, 4]);
    leader.run("rpop q");
    leader.advance(100);
    assert_eq!(woken(&mut leader), [3]);
    leader.run("rpop q");
    leader.advance(4899);
    assert!(woken(&mut leader).is_empty());
    leader.advance(1);
    assert_eq!(woken(&mut leader), [1, 2]);
    leader.run("rpush q c");
    wait(&mut leader, 6);
    assert_eq!(
        (woken(&mut leader), leader.run("llen q")),
        (vec![6], ":1".into())
    );
}

#[test]
fn messages_survive_a_failover_and_a_gap_is_reported() {
    let mut leader = Leader::new();
    let after = |it: &Leader, number| {
        Some(Vec::from_iter(
            it.keyspace.messages_after(number)?.map(|it| it.number),
        ))
    };
    leader.run("publish c a; publish c b");
    leader.skip(100_000);
    leader.fail_over();
    leader.run("publish c c");
    assert_eq!(after(&leader, 1), Some(vec![2, 3]));
    leader.advance(60_000);
    assert_eq!(
        [2, 3, 4].map(|it| after(&leader, it)),
        [None, Some(Vec::new()), None]
    );
}

#[test]
fn collection_expires_at_a_confirmed_time_and_without_a_record() {
    let mut leader = Leader::new();
    leader.run("rpush q a; pexpire q 10");
    leader.now.confirmed = false;
    leader.advance(5000);
    assert!(leader.run("rpush q b").starts_with("-TRYAGAIN"));
    leader.now.confirmed = true;
    let records = leader.effects.records.len();
    leader.advance(1000);
    assert_eq!(
        (leader.keyspace.store.bytes(), leader.effects.records.len()),
        (0, records)
    );
    leader.run("rpush q c");
    leader.fail_over();
    assert_eq!(leader.run("lrange q 0 -1; ttl q"), "c :-1");
}

#[test]
fn records_of_kind_k_are_read_and_rewritten() {
    let mut leader = Leader::new();
    let expiring: &[u8] = b"\x0a\x01v\x10\xd0\x0f\x19\x01\0\0\0\0\0\0\0";
    for (key, value) in [
        ("kname", Some(expiring)),
        ("kgone", Some(expiring)),
        ("kgone", None),
    ] {
        let record = Record::decode(Some(key.as_bytes()), value).unwrap();
        leader.keyspace.replay(record.unwrap());
    }
    assert_eq!(leader.run("get name; pttl name; exists gone"), "v :1000 :0");
    leader.shorten_log(|_| {});
    let keys = Vec::from_iter(leader.effects.records.iter().map(|it| it.encode().0));
    assert!(keys.contains(&b"s\0name".to_vec()), "{keys:?}");
    leader.fail_over();
    assert_eq!(leader.run("get name; pttl name; exists gone"), "v :1000 :0");
}

#[test]
fn statistics_name_the_largest_sorted_sets() {
    let mut leader = Leader::new();
    leader.run("zadd retry 1 a 2 b 3 c; zadd dead 1 a 2 b; zadd gone 1 a; sadd set a b c d");
    leader.run("zrem retry a b; zrem gone a");
    leader.fail_over();
    let sets = leader
        .keyspace
        .statistics(5, leader.now)
        .largest_sorted_sets;
    assert_eq!(sets, [(0, "dead".into(), 2), (0, "retry".into(), 1)]);
}

#[test]
fn statistics_name_the_longest_lists_with_their_ages() {
    let mut leader = Leader::new();
    leader.run("lpush long a; rpush short a; sadd set a b c d");
    leader.advance(3000);
    leader.run("lpush long b c");
    leader.perform(step(5, "rpush middle a b"));
    leader.shorten_log(|_| {});
    leader.fail_over();
    let lists = leader.keyspace.statistics(2, leader.now).longest_lists;
    let lists = lists
        .iter()
        .map(|it| (it.database, &it.key[..], it.length, it.oldest_age.as_secs()));
    assert_eq!(
        Vec::from_iter(lists),
        [(0, &b"long"[..], 3, 3), (5, b"middle", 2, 0)]
    );
}
