//! Memory, work and rights.

use quipu_coordinator::StateMachine;

use super::{Leader, step};
use crate::{
    Limits, Record, Request,
    record::Entry,
    store::{Change, Element, Key, Kind},
};

/// Repeats a write with `#` as its number until the keyspace is full. Returns their count.
fn fill(leader: &mut Leader, line: &str) -> usize {
    let mut replies = (0..10_000).map(|it| leader.run(&line.replace('#', &it.to_string())));
    replies
        .position(|it| it.starts_with("-OOM the keyspace is full"))
        .unwrap()
}

#[test]
fn full_keyspace_refuses_new_jobs_and_lets_workers_drain_it() {
    let mut leader = Leader::new();
    leader.keyspace.set_max_bytes(500_000);
    let jobs = fill(&mut leader, "sadd queues q; lpush q <1000>");
    assert!(jobs > 350 && fill(&mut leader, "zadd schedule 1 #") > 0);
    assert!(leader.keyspace.store.bytes() <= 500_000);
    for job in 0..jobs {
        for line in [
            "brpop q 0",
            "zadd unacked_index 1 tag; hset unacked tag <1100>",
            "zrem unacked_index tag; hdel unacked tag",
            &format!("setex result{job} 100 <200>; publish result <200>"),
        ] {
            assert!(!leader.run(line).starts_with(['-', '_']), "{job}: {line}");
        }
    }
    assert_eq!(leader.run("lpush q new"), ":1");
    assert_eq!(leader.keyspace.statistics(0, leader.now).refusals, 2);
}

#[test]
fn each_taken_job_has_room_for_its_note() {
    let mut leader = Leader::new();
    leader.keyspace.set_max_bytes(500_000);
    for job in 0..fill(&mut leader, "lpush q <1000>") {
        assert!(leader.run("brpop q 0").starts_with("q x"));
        let note = format!("zadd index 1 {job}; hset unacked {job} <1100>");
        assert_eq!(leader.run(&note), ":1 :1", "{job}");
    }
}

#[test]
fn due_job_reaches_its_list_although_another_client_takes_its_memory() {
    let mut leader = Leader::new();
    leader.keyspace.set_max_bytes(500_000);
    leader.run("zadd schedule 1 <30000> 2 later");
    fill(&mut leader, "hset other # <100>");
    assert_eq!(
        leader.run("eval return~redis.call('zrem','schedule',ARGV[1]) 0 <30000>"),
        ":1"
    );
    assert!(fill(&mut leader, "hset more # <100>") > 0);
    leader.is_worker = true;
    assert_eq!(leader.run("sadd queues q; lpush q <30050>"), ":1 :1");
    assert!(leader.run("lpush q <30050>").starts_with("-OOM"));
}

#[test]
fn due_jobs_reach_their_list_although_other_jobs_enqueue_new_ones() {
    let mut leader = Leader::new();
    leader.limit_to(2_000_000);
    leader.run("zadd schedule 1 <50000> 1 <50001> 1 <50002> 2 later; zadd locks 1 0 1 1 1 2");
    leader.is_worker = true;
    let schedulers = [0, 1, 2].map(|job| {
        assert_eq!(leader.run(&format!("zrem schedule <5000{job}>")), ":1");
        assert_eq!(leader.run(&format!("zrem locks {job}")), ":1");
        let scheduler = std::mem::take(&mut leader.due);
        assert!(fill(&mut leader, "lpush q <5000>") > 0);
        scheduler
    });
    leader.shorten_log(|_| {});
    leader.fail_over();
    for scheduler in schedulers {
        leader.due = scheduler;
        leader.run("sadd queues q");
        assert!(leader.run("lpush q <50030>").starts_with(':'));
    }
    assert!(leader.run("brpop q 0").starts_with("q x"));
}

#[test]
fn new_jobs_get_no_room_that_due_jobs_have_left() {
    let mut leader = Leader::new();
    leader.limit_to(500_000);
    leader.is_worker = true;
    for job in 0..fill(&mut leader, "zadd schedule 1 #") {
        assert_eq!(leader.run(&format!("zrem schedule {job}")), ":1");
        assert!(leader.run("lpush q <100>").starts_with(':'), "{job}");
        fill(&mut leader, "lpush q <1000>");
    }
    assert!(leader.keyspace.store.bytes() <= 501_000);
}

#[test]
fn due_job_can_grow_on_its_way_whatever_its_key_is() {
    for (key, size) in [("schedule", 1500), ("later", 3000), ("retry", 40_000)] {
        let mut leader = Leader::new();
        leader.limit_to(500_000);
        for job in 0..1400 {
            assert_eq!(leader.run(&format!("zadd {key} 1 {job}")), ":1");
        }
        leader.is_worker = true;
        let take = |job| format!("eval return~redis.call('zrem',KEYS[1],ARGV[1]) 1 {key} {job}");
        let moved = 400_000 / size;
        for job in 0..moved {
            assert_eq!(leader.run(&take(job)), ":1");
            assert!(leader.run(&format!("lpush q <{size}>")).starts_with(':'));
        }
        assert!(leader.run("lpush q child").starts_with("-OOM"));
        assert!((0..moved).all(|_| leader.run("brpop q 0").starts_with("q x")));
    }
}

const TAKE_DUE_JOB: &str = "eval return~#redis.call('zpopmin','schedule') 0";

#[test]
fn due_jobs_drain_after_the_limit_was_lowered() {
    for percent in [105, 112, 130] {
        let mut leader = Leader::new();
        leader.limit_to(200_000);
        let jobs = fill(&mut leader, "zadd schedule 1 #");
        leader.limit_to(leader.keyspace.store.bytes() * 100 / percent);
        leader.is_worker = true;
        for _ in 0..jobs {
            assert_eq!(leader.run(TAKE_DUE_JOB), ":2", "{percent}");
            assert_eq!(leader.run("lpush q job"), ":1");
            assert_eq!(leader.run("rpop q"), "job");
        }
    }
}

#[test]
fn hashes_of_another_client_take_neither_the_room_of_a_job_nor_stop_the_pops() {
    let mut leader = Leader::new();
    leader.limit_to(500_000);
    let jobs = fill(&mut leader, "lpush q <5000>");
    for job in 0..jobs - 1 {
        assert!(leader.run("brpop q 0").starts_with("q x"), "{job}");
        fill(&mut leader, &format!("hset other {job}-# <500>"));
        let note = "zadd index 1 tag; hset unacked tag <5100>";
        assert_eq!(leader.run(note), ":1 :1", "{job}");
        leader.run("zrem index tag; hdel unacked tag");
    }
}

#[test]
fn failed_jobs_keep_their_room_beside_new_and_scheduled_ones() {
    for key in ["retry", "any"] {
        let mut leader = Leader::new();
        leader.limit_to(500_000);
        let jobs = fill(&mut leader, "lpush q <5000>");
        for round in 0..jobs / 10 {
            leader.is_worker = true;
            assert!((0..10).all(|_| leader.run("brpop q 0").starts_with("q x")));
            fill(&mut leader, "lpush children <1000>");
            fill(&mut leader, &format!("zadd schedule 1 {round}-#"));
            leader.is_worker = false;
            for job in 0..10 {
                let retry = format!("zadd {key} 1 <{}>", 8000 + 10 * round + job);
                assert_eq!(leader.run(&retry), ":1", "{round}");
            }
        }
    }
}

#[test]
fn flood_of_scheduled_jobs_leaves_the_reserve_to_failed_ones() {
    let mut leader = Leader::new();
    leader.limit_to(500_000);
    for job in 0..fill(&mut leader, "lpush q <400>") {
        leader.skip(100);
        assert!(leader.run("brpop q 0").starts_with("q x"));
        for attempt in 0..2 {
            leader.run(&format!("zadd schedule 1 {job}-{attempt:0400}"));
        }
        assert_eq!(leader.run(&format!("zadd retry 1 {job:0600}")), ":1");
    }
}

#[test]
fn job_can_be_popped_after_the_limit_for_values_was_lowered() {
    let mut leader = Leader::new();
    leader.keyspace.set_limits(Limits::new(20 << 20, 0));
    leader.run("rpush q <20000000>");
    leader.keyspace.set_limits(Limits::new(1 << 20, 0));
    assert!(leader.perform(step(0, "blpop q 0")).size() > 20_000_000);
}

#[test]
fn nothing_grows_beyond_twice_the_limit_and_pops_always_run() {
    let mut leader = Leader::new();
    leader.limit_to(500_000);
    let (jobs, mut refused) = (fill(&mut leader, "lpush q <1000>"), 0);
    for job in 0..jobs {
        if job % 50 == 0 {
            leader.fail_over();
        }
        assert!(leader.run("brpop q 0").starts_with("q x"));
        let reply = leader.run(&format!("zadd retry 1 <{}>", 9000 + job));
        refused += usize::from(reply.contains("may fill 200 %"));
        assert!(leader.keyspace.store.bytes() <= 1_000_000);
    }
    assert!(refused > 0);
}

#[test]
fn former_limit_does_not_raise_the_bounds_for_good() {
    let mut leader = Leader::new();
    leader.run("rpush q a <560000>");
    leader.limit_to(100_000);
    leader.run("lpop q");
    assert_eq!(leader.run("zadd retry 1 <50000>"), ":1");
    leader.run("flushall");
    fill(&mut leader, "hset other # <1000>");
    assert!(leader.keyspace.store.bytes() <= 100_000);
}

#[test]
fn worker_that_fills_a_sorted_set_can_still_pop() {
    let mut leader = Leader::new();
    leader.limit_to(2_000_000);
    leader.is_worker = true;
    fill(&mut leader, "lpush q <1000>");
    for _ in 0..150 {
        leader.run("rpop q");
    }
    fill(&mut leader, "zadd priorities 1 #");
    assert!(leader.run("zpopmin priorities").starts_with('0'));
    assert!(leader.run("rpop q").starts_with('x'));
}

#[test]
fn taken_job_has_room_at_the_next_leader() {
    let mut leader = Leader::new();
    leader.limit_to(500_000);
    leader.run("lpush q <30000> later; zadd schedule 1 <30000> 2 later");
    fill(&mut leader, "hset other # <100>");
    assert_eq!(leader.run("zrem schedule <30000>"), ":1");
    fill(&mut leader, "hset more # <100>");
    assert!(leader.run("brpop q 0").starts_with("q x"));
    leader.fail_over();
    assert_eq!(
        leader.run("zadd index 1 tag; hset unacked tag <31000>"),
        ":1 :1"
    );
    leader.is_worker = true;
    assert_eq!(leader.run("lpush q <30050>"), ":2");
}

#[test]
fn stopping_workers_return_their_jobs_and_the_next_ones_drain_them() {
    for fails_over in [false, true] {
        let mut leader = Leader::new();
        leader.limit_to(2_000_000);
        for list in ["emptied", "q"] {
            leader.run(&format!("lpush {list} <5000>"));
            leader.run("brpop emptied q 0");
        }
        let waiting = fill(&mut leader, "sadd queues q; lpush q <5000>");
        fill(&mut leader, "hset heartbeat # <5000>");
        if fails_over {
            leader.shorten_log(|_| {});
            leader.fail_over();
        }
        for line in ["rpush q <5000>", "rpush emptied <5000>"].repeat(20) {
            assert!(leader.run(line).starts_with(':'), "{line}");
        }
        assert!(leader.run("lpush q <5000>").starts_with("-OOM"));
        let returned = 40 + fill(&mut leader, "rpush q <5000>");
        assert!(leader.keyspace.store.bytes() <= 4_000_000);
        for _ in 0..5 {
            assert!(leader.run("rpop q").ends_with('x'));
        }
        for job in 5..waiting + returned {
            assert!(leader.run("brpop emptied q 0").ends_with('x'), "{job}");
            let note = "zadd index 1 job; hset running job <5100>";
            assert_eq!(leader.run(note), ":1 :1", "{job}");
            leader.run("del index running");
        }
    }
}

#[test]
fn pops_from_many_other_lists_keep_the_room_for_a_return() {
    let mut leader = Leader::new();
    leader.limit_to(500_000);
    for number in 0..4200 {
        let list = if number == 4000 {
            "q".to_owned()
        } else {
            number.to_string()
        };
        leader.run(&format!("lpush {list} job"));
        leader.run(&format!("rpop {list}"));
    }
    fill(&mut leader, "lpush other <5000>");
    assert_eq!(leader.run("rpush q <9000>"), ":1");
}

#[test]
fn producer_with_rpush_leaves_the_reserve_to_workers() {
    let mut leader = Leader::new();
    leader.limit_to(2_000_000);
    leader.run("rpush q first second");
    leader.run("rpop q");
    leader.run("lpop q");
    leader.fail_over();
    leader.run("lpush q urgent urgent");
    fill(&mut leader, "rpush q <5000>");
    assert_eq!(fill(&mut leader, "rpush q# <5000>"), 0);
    assert!(leader.keyspace.store.bytes() <= 1_800_000);
}

#[test]
fn jobs_that_add_larger_ones_never_stop_the_pops() {
    let mut leader = Leader::new();
    leader.limit_to(500_000);
    leader.is_worker = true;
    fill(&mut leader, "lpush q <1000>");
    for job in 0..2000 {
        assert!(leader.run("brpop q 0").starts_with("q x"), "{job}");
        leader.run("lpush q <2000>");
        assert!(leader.keyspace.store.bytes() <= 550_000);
    }
}

#[test]
fn worker_can_move_a_due_job_but_not_exceed_the_limit() {
    let mut leader = Leader::new();
    leader.keyspace.set_max_bytes(100_000);
    fill(&mut leader, "zadd schedule 1 #");
    leader.run("zpopmin schedule");
    assert_eq!(fill(&mut leader, "lpush q #"), 0);
    leader.is_worker = true;
    assert!(fill(&mut leader, "lpush q #") > 0);
    assert!(leader.keyspace.store.bytes() <= 100_000);
    assert_eq!(leader.run("rpoplpush q active"), "0");
}

#[test]
fn worker_can_move_jobs_after_the_limit_was_lowered() {
    let mut leader = Leader::new();
    leader.keyspace.set_max_bytes(200_000);
    let jobs = fill(&mut leader, "lpush q #");
    leader.keyspace.set_max_bytes(100_000);
    assert_eq!(leader.run("rpoplpush q active"), "0");
    assert!(fill(&mut leader, "rpoplpush q own#") < jobs / 2);
}

#[test]
fn worker_can_push_the_job_that_it_has_taken_after_the_limit_was_lowered() {
    let mut leader = Leader::new();
    leader.keyspace.set_max_bytes(200_000);
    fill(&mut leader, "zadd schedule 1 #");
    let inherited = leader.keyspace.store.bytes();
    leader.keyspace.set_max_bytes(100_000);
    assert!(leader.run("lpush q new").starts_with("-OOM"));
    leader.run("zpopmax schedule");
    // Celery notes a task on another connection than the one that has taken it.
    assert_eq!(
        leader.run("zadd index 1 task; hset unacked task 1"),
        ":1 :1"
    );
    leader.is_worker = true;
    for job in 0..10 {
        assert_eq!(leader.run(&format!("zrem schedule {job}")), ":1");
        assert_eq!(
            leader.run(&format!("lpush q {job}")),
            format!(":{}", job + 1)
        );
    }
    fill(&mut leader, "lpush q #");
    assert!(leader.keyspace.store.bytes() < inherited + 2000);
}

#[test]
fn step_beyond_a_limit_is_undone_even_if_its_script_catches_the_error() {
    let mut leader = Leader::new();
    leader.run(&format!(
        "set big <1000000>; sadd s <1000000>; rpush l{}",
        " a".repeat(2000)
    ));
    for (line, error) in [
        (["append big x"; 68].join(";"), "exceed 64 MiB"),
        (format!("mget{}", " big".repeat(17)), "exceeds 16 MiB"),
        (
            format!("sscan s 0 match {}", "*x".repeat(500)),
            "reads too much",
        ),
        (
            "eval for~i=1,200~do~redis.pcall('lpos','l','b')~end 0".into(),
            "reads too much",
        ),
        ("eval return~string.rep('x',1e9) 0".into(), "script"),
    ] {
        let reply = leader.run(&format!("lpop l; {line}"));
        assert!(reply.starts_with('-') && reply.contains(error), "{reply}");
        assert_eq!(leader.run("llen l; strlen big"), ":2000 :1000000");
    }
    for line in ["setrange big 1048576 x", "setbit big 4294967295 1"] {
        assert!(leader.run(line).contains("use at most 1048576"));
    }
}

#[test]
fn step_can_move_and_return_a_backlog_of_large_values() {
    let mut leader = Leader::new();
    leader.keyspace.set_limits(Limits::new(16 << 20, 64 << 20));
    for job in 0..3 {
        let size = (16 << 20) - job;
        assert_eq!(leader.run(&format!("zadd due 1 <{size}>")), ":1");
    }
    let refusal = leader.run(&format!("set a <{}>", (16 << 20) + 1));
    assert!(refusal.starts_with("-OOM") && refusal.contains("max.value.bytes"));
    assert!(leader.run("zrange due 0 -1").starts_with("-OOM the reply"));
    let script = "local~all=redis.call('zrange','due',0,-1)redis.call('del','due')\
        redis.call('rpush','q',unpack(all))return~all";
    let reply = leader.perform(step(0, &format!("eval {script} 0")));
    assert!(reply.size() > 47 << 20);
    assert_eq!(leader.run("llen q; exists due"), ":3 :0");
    assert_eq!(leader.keyspace.statistics(0, leader.now).refusals, 1);
}

#[test]
fn long_pipeline_stops_after_a_large_step() {
    let (mut leader, lines) = (Leader::new(), ["setex a 9 <600000>", "get a", "del a"]);
    let origin = leader.next_origin();
    let outcome = leader.send(origin, lines.map(|it| step(0, it)).into());
    assert_eq!(
        (outcome.replies.len(), leader.run("exists a")),
        (2, ":1".into())
    );
}

#[test]
fn only_long_work_is_slow() {
    let mut leader = Leader::new();
    leader.run("rpush long <1000000> <1000000> <1000000> <1000000>; rpush short a");
    let origin = leader.next_origin();
    let is_slow = |line| {
        leader.keyspace.is_slow(&Request {
            origin,
            steps: vec![step(0, line)],
            is_worker: false,
            due: Default::default(),
        })
    };
    assert!(!is_slow(
        "lpush long a; brpop long 0; lpop long; lrem short 0 a; setex a 1 b"
    ));
    assert!(
        "lrem long 0 a, del long, lpop long 9, keys *, evalsha a 0"
            .split(',')
            .all(is_slow)
    );
}

#[test]
fn no_command_reaches_a_key_without_the_right() {
    let mut leader = Leader::new();
    let change = Change::Put(Kind::Sorted, None, vec![Element::scored(b"a", 1.0)]);
    leader
        .keyspace
        .replay(Record(Entry::Key(Key::new(0, b"secret"), change)));
    assert_eq!(leader.run("keys *; scan 0; randomkey"), "0 _");
    let refused = "type secret | memory usage secret | watch secret | mset a 1 secret 2 | flushall \
        | zunionstore a 2 b inbox | zrangestore a inbox 0 1 | rename inbox a | blpop a inbox 0 \
        | bzmpop 0 2 a inbox min | set inbox 1 get | zadd inbox incr 0 a | publish secret a \
        | incr a; flushall | incr a; eval return~redis.call('del','secret') 0 \
        | incr a; del secret | eval return~redis.call('zcard','sec'..'ret') 0";
    for line in refused.split('|') {
        assert!(leader.run(line).starts_with("-NOPERM"), "{line}");
    }
    assert_eq!(
        leader.run("dbsize; rpush a job; rpoplpush a inbox"),
        ":1 :1 job"
    );
}

#[test]
fn stream_keeps_its_key_in_database_0() {
    let mut leader = Leader::new();
    leader.run("rpush l a; sadd s a");
    for line in "set stream 1, rpoplpush l stream, rename l stream, sunionstore stream s".split(',')
    {
        assert!(leader.run(line).starts_with("-WRONGTYPE"), "{line}");
    }
    assert!(leader.run("rename stream l").contains("cannot be renamed"));
    assert!(
        leader
            .run("eval redis.call('xlen','stream') 0")
            .contains("cannot call 'xlen'")
    );
    assert_eq!(leader.perform(step(1, "set stream 1")), crate::Reply::OK);
}

#[test]
fn only_a_slow_tick_frees_a_large_collection() {
    let mut leader = Leader::new();
    leader.run(&format!("rpush large{}", " a".repeat(6000)));
    leader.run("set small 1 px 10; pexpire large 20");
    leader.now.elapsed += std::time::Duration::from_secs(5);
    leader.now.wall = quipu_model::TimestampMs::new(6000);
    let mut tick = || {
        let keyspace = &mut leader.keyspace;
        assert!(keyspace.next_deadline() <= Some(leader.now.elapsed));
        let is_slow = keyspace.is_tick_slow();
        keyspace.tick(leader.now, &mut leader.effects);
        let is_stored = |name: &[u8]| keyspace.store.stored(&Key::new(0, name)).is_some();
        (is_slow, is_stored(b"small"), is_stored(b"large"))
    };
    assert_eq!(tick(), (false, false, true));
    assert_eq!(tick(), (true, false, false));
}
