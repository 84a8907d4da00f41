//! An id never changes its meaning.

use std::{collections::BTreeSet, thread};

use anyhow::Result;
use quipu_tests::{Cluster, Launch, scratch};
use serde_json::{Value, json};

use super::rest::{Rest, record};
use crate::operations::eventually;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[test]
fn ids_survive_concurrent_registrations_and_a_forced_recovery() -> Result<()> {
    let dir = scratch()?;
    let (mut cluster, nodes) = (
        Cluster::prepare(dir.path().to_owned())?,
        [(); 3].map(|()| Rest::new()),
    );
    for (node, rest) in (1..).zip(&nodes) {
        cluster.spawn_with(node, |it| rest.serve(it))?;
    }
    (1..=3).try_for_each(|node| cluster.wait_ready(node))?;
    let client = |number: usize| {
        let (name, rest) = (format!("R{number}"), &nodes[number % 3]);
        let schema = record(&name, "int");
        let is_winner = rest.call("POST /subjects/contested/versions", &schema)["id"].is_u64();
        let id = rest.register(&name, &schema);
        assert_eq!(nodes[(number + 1) % 3].text(id), schema["schema"]);
        (id, is_winner)
    };
    let results: Vec<_> = thread::scope(|scope| {
        let clients = Vec::from_iter((0..9).map(|number| scope.spawn(move || client(number))));
        clients.into_iter().map(|it| it.join().unwrap()).collect()
    });
    assert_eq!(
        BTreeSet::from_iter(results.iter().map(|it| it.0)),
        (1..=9).collect()
    );
    assert_eq!(results.iter().filter(|it| it.1).count(), 1);

    cluster.take(1)?.kill()?;
    let lost = nodes[1].register("lost", &record("Lost", "int"));
    assert_eq!(lost, 10);
    (2..=3).try_for_each(|node| cluster.take(node)?.kill())?;
    let recover = format!(
        "cluster recover --lost 2,3 --yes --data-dir {}",
        cluster.data(1).display()
    );
    cluster.client_ok(&words(&recover), b"")?;
    cluster.spawn_with(1, |it| nodes[0].serve(it))?;
    cluster.wait_ready(1)?;
    assert!(nodes[0].register("new", &record("New", "int")) > lost);
    assert_eq!(nodes[0].text(lost), Value::Null);
    Ok(())
}

#[test]
fn a_restore_keeps_the_saved_ids_and_skips_the_later_ones() -> Result<()> {
    for saved in [None, Some(record("Saved", "int"))] {
        let (dir, rest) = (scratch()?, Rest::new());
        let bucket = dir.path().join("bucket").display().to_string();
        let launch = |name| rest.serve(Launch::dev(&dir.path().join(name)));
        let old = launch("old")
            .argument(&format!("--bucket={bucket}"))
            .start()?;
        let saved = saved.map(|it| (rest.register("saved", &it), it));
        eventually("a restore point", || {
            old.client_ok(&words("remote save"), b"").is_ok()
        });
        let later = rest.register("later", &record("Later", "int"));
        old.kill()?;

        let new = launch("new").start()?;
        // A read must not create the topic, which would make the cluster refuse the restore.
        assert_eq!(rest.ask("GET /subjects"), json!([]));
        new.client_ok(&["cluster", "restore", "--from", &bucket], b"")?;
        if let Some((id, body)) = saved {
            assert_eq!(rest.text(id), body["schema"]);
        }
        let first = rest.register("first", &record("First", "int"));
        assert!(first > later);
        new.kill()?;
        let _restarted = launch("new").start()?;
        assert_eq!(rest.register("next", &record("Next", "int")), first + 1);
    }
    Ok(())
}
