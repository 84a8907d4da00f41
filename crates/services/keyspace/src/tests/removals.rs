//! The replies of scripts and transactions that a client has missed.

use super::{Leader, step, text};
use crate::{MAX_PUSHES_FOR_POP, Origin, Reply, Step};

/// Runs a step whose client leaves, and returns its reply. Its node learns the outcome later.
fn miss(leader: &mut Leader, line: &str, meanwhile: fn(&mut Leader)) -> String {
    leader.number += 1;
    let origin = Origin {
        session: 1,
        number: leader.number,
        confirmed_below: leader.number,
        is_repeat: true,
    };
    leader.send(origin, vec![step(0, "ping"), step(0, line)]);
    meanwhile(leader);
    let outcome = leader.send(origin, Vec::new());
    for removal in &outcome.removals {
        let pushes = removal.keep(&outcome.replies[removal.step], &outcome.expiries);
        assert!(pushes.len() <= MAX_PUSHES_FOR_POP);
        for push in pushes {
            let reply = leader.perform(Step::Command(push));
            assert!(matches!(reply, Reply::Integer(_)), "{reply:?}");
        }
    }
    text(&outcome.replies[1])
}

#[test]
fn reply_is_kept_if_it_can_be_the_only_copy_of_a_job() {
    let list = "rpush q a b c";
    for (fill, line, kept) in [
        (list, "eval return~redis.call('lpop','q',2) 0", "a b"),
        (list, "eval return~redis.call('rpop','q') 1 secret", "c"),
        (list, "lpop q; incr taken", "a"),
        (list, "lrange q 0 1; ltrim q 2 -1", "a b"),
        (list, "lrange q 0 -1; del q", "a b c"),
        (list, "lrange q 0 -1; expire q 0", "a b c"),
        (list, "lrange q 0 -1; set q done", "a b c"),
        (list, "eval return~{ok=redis.call('lpop','q')} 0", "a"),
        ("sadd q a", "eval return~redis.call('spop','q') 0", "a"),
        (list, "eval return~{err=redis.call('lpop','q')} 0", "a"),
        (
            list,
            "eval_ro return~redis.call('lindex','q',0) 0; del q",
            "a 1",
        ),
        (list, "lrange q 0 -1; flushdb", "a b c"),
        (list, "lrange q 0 -1; flushall", "a b c"),
        ("rpush q 17", "eval return~0+redis.call('lpop','q') 0", "17"),
        (
            "sadd q 17; hset h id 17",
            "eval redis.call('del','q')return~0+redis.call('hget','h','id') 0",
            "17",
        ),
        ("sadd q a", "sunion other q; del q", "a"),
        ("sadd q a", "srandmember q 9; del q", "a"),
        ("zadd q 7 a", "zscan q 0; del q", "0 a 7"),
        ("zadd q 7 a", "zpopmin q; set k v", "a 7"),
        (list, "eval return~redis.call('lrem','q',1,'a') 0", ""),
        (list, "eval return~redis.call('lindex','q',0) 0", ""),
        (list, "lpop q; lpop q", ""),
        (list, "lmove q other left left", ""),
    ] {
        let mut leader = Leader::new();
        leader.run(fill);
        miss(&mut leader, line, |leader| {
            leader.shorten_log(|_| {});
            leader.fail_over();
            leader.keyspace.set_max_bytes(0);
        });
        let stored = leader.run("lrange q:unreturned-replies 0 -1");
        assert_eq!(stored, kept, "{line}");
    }
}

#[test]
fn string_that_exceeds_a_value_is_kept_whole() {
    let mut leader = Leader::new();
    leader.run("rpush q <700000> <700000>");
    let joining = "eval return~table.concat(redis.call('lpop','q',2)) 0";
    let reply = miss(&mut leader, joining, |_| {});
    assert_eq!(leader.run("llen q:unreturned-replies"), ":1");
    assert!(leader.run("lindex q:unreturned-replies 0") == reply);
}

#[test]
fn missed_replies_cannot_fill_the_memory() {
    let mut leader = Leader::new();
    leader.limit_to(1 << 20);
    leader.run("rpush jobs a");
    let inventing = "eval redis.call('sadd','q',1)redis.call('spop','q')return~ARGV 0 <100000>";
    let is_refused = |_: &usize| miss(&mut leader, inventing, |_| {}).starts_with("-OOM");
    assert!(matches!((0..30).find(is_refused), Some(15..)));
    assert_eq!(leader.run("eval return~redis.call('lpop','jobs') 0"), "a");
}

#[test]
fn kept_reply_expires_with_its_key() {
    let mut leader = Leader::new();
    for (fill, line, ttl) in [
        ("rpush q a b; pexpire q 50", "lpop q; incr n", ":50"),
        ("ping", "lrange q 0 0; ltrim q 1 0", ":50"),
        ("rpush q a b", "lpop q; pexpire q 90", ":90"),
        ("pexpire q 10", "lrange q 0 -1; del q", ":90"),
        ("rpush q a b; pexpire q 10", "lpop q; persist q", ":-1"),
        ("pexpire q 10", "lpop q; incr n", ":-1"),
    ] {
        leader.run(fill);
        miss(&mut leader, line, Leader::fail_over);
        assert_eq!(leader.run("pttl q:unreturned-replies"), ttl, "{line}");
    }
}

#[test]
fn returned_job_has_the_expiry_of_its_emptied_key() {
    for (meanwhile, key, ttl) in [
        ("ping", "q", ":50"),
        ("set q other", "q:unreturned-list", ":50"),
        ("rpush q new", "q", ":-1"),
    ] {
        let mut leader = Leader::new();
        leader.run("rpush q a; pexpire q 50");
        let (origin, pop) = (leader.next_origin(), super::command(0, "lpop q"));
        let outcome = leader.send(origin, vec![Step::Command(pop.clone())]);
        leader.run(meanwhile);
        for push in pop.give_back(&outcome.replies[0], &outcome.expiries) {
            leader.perform(Step::Command(push));
        }
        assert_eq!(leader.run(&format!("pttl {key}")), ttl, "{meanwhile}");
    }
}
