//! Tests that the client's example `offsets_in_database` counts each order once across kills.

use std::{
    collections::BTreeMap,
    process::{Child, Command},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use quipu_tests::{Launch, built, scratch};
use rusqlite::Connection;

const ORDERS_IN_ROUND: i64 = 600;
const ROUNDS: i64 = 3;

struct Member(Child);

impl Drop for Member {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn each_order_counts_once_across_kills() -> Result<()> {
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    broker.client_ok(&["topic", "create", "orders", "--partitions", "3"], b"")?;
    let (program, file) = (
        built("examples/offsets_in_database")?,
        dir.path().join("shop.db"),
    );
    let database = Connection::open(&file)?;
    database.execute_batch("PRAGMA journal_mode = WAL")?;
    let wait_for = |orders: i64| {
        let deadline = Instant::now() + Duration::from_secs(120);
        let read = || database.query_row("SELECT sum(next) FROM offsets", [], |row| row.get(0));
        while read().unwrap_or(0) < orders {
            ensure!(
                Instant::now() < deadline,
                "the member stays before {orders}"
            );
            thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    };

    let mut expected = BTreeMap::<String, i64>::new();
    for round in 0..=ROUNDS {
        let mut lines = String::new();
        for cents in round * ORDERS_IN_ROUND..(round + 1) * ORDERS_IN_ROUND {
            let customer = format!("customer-{}", cents % 17);
            lines += &format!("{{\"key\": \"{customer}\", \"value\": {cents}}}\n");
            *expected.entry(customer).or_default() += cents;
        }
        broker.client_ok(&["produce", "orders", "--format", "json"], lines.as_bytes())?;
        let _member = Member(
            Command::new(&program)
                .arg(&file)
                .arg(broker.grpc())
                .spawn()?,
        );
        // Each member but the last is killed in the middle of its work.
        wait_for(round * ORDERS_IN_ROUND + if round < ROUNDS { 50 } else { ORDERS_IN_ROUND })?;
    }
    let mut sums = database.prepare("SELECT customer, cents FROM sums")?;
    let sums = sums.query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?;
    assert_eq!(
        sums.collect::<Result<BTreeMap<String, i64>, _>>()?,
        expected
    );
    Ok(())
}
