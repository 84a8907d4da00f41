//! Sums the orders of each customer in a database, and counts each order exactly once.
//!
//! One transaction of the database stores a sum and the next offset. A member asks the database
//! where a partition starts, so a crash can neither lose nor repeat an order.
//!
//! ```sh
//! cargo run -p quipu-client --example offsets_in_database -- shop.db localhost:9093
//! ```

use std::{env, error::Error, sync::Arc, time::Duration};

use anyhow::{Context, Result};
use futures::{StreamExt, TryStreamExt, future::BoxFuture};
use parking_lot::Mutex;
use quipu_client::{
    Client, ConsumerRecord, GroupConfig, Offset, PartitionStream, RebalanceListener, StartOffset,
    TopicPartition,
};
use rusqlite::{Connection, OptionalExtension, params};
use tokio::task::block_in_place;

const TABLES: &str = "
    PRAGMA journal_mode = WAL;
    CREATE TABLE IF NOT EXISTS sums (customer TEXT PRIMARY KEY, cents INTEGER);
    CREATE TABLE IF NOT EXISTS offsets (
        topic TEXT, part INTEGER, next INTEGER, PRIMARY KEY (topic, part)
    );";
/// Changes no row for an order that is already counted.
const ADVANCE: &str = "INSERT INTO offsets VALUES (?1, ?2, ?3 + 1)
    ON CONFLICT DO UPDATE SET next = ?3 + 1 WHERE next <= ?3";
const ADD: &str = "INSERT INTO sums VALUES (?1, ?2) ON CONFLICT DO UPDATE SET cents = cents + ?2";
const NEXT: &str = "SELECT next FROM offsets WHERE topic = ?1 AND part = ?2";

struct Database(Mutex<Connection>);

impl RebalanceListener for Database {
    fn choose_start<'a>(
        &'a self,
        (topic, partition): &'a TopicPartition,
    ) -> BoxFuture<'a, Result<Option<StartOffset>, Box<dyn Error + Send + Sync>>> {
        Box::pin(async move {
            let name = params![&**topic, partition];
            let next = block_in_place(|| self.0.lock().query_row(NEXT, name, |row| row.get(0)));
            // `None` would take the group's offset, which is ahead of a new database.
            Ok(Some(match next.optional()? {
                Some(next) => StartOffset::Offset(Offset::new(i64::cast_unsigned(next))),
                None => StartOffset::Earliest,
            }))
        })
    }
}

impl Database {
    async fn add_all(&self, mut partition: PartitionStream) -> Result<()> {
        while let Some((order, token)) = partition.next().await {
            block_in_place(|| self.add(&order))?;
            // The group's own offsets only show the lag.
            token.finish();
        }
        Ok(())
    }

    fn add(&self, order: &ConsumerRecord) -> Result<()> {
        let (customer, cents) = (order.key_text()?, order.text()?.parse::<i64>()?);
        let mut connection = self.0.lock();
        let transaction = connection.transaction()?;
        let position = params![
            &*order.topic,
            order.partition,
            order.offset.get().cast_signed()
        ];
        // A member that has lost its partition can still run beside the new owner.
        if transaction.execute(ADVANCE, position)? == 1 {
            transaction.execute(ADD, params![customer, cents])?;
        }
        Ok(transaction.commit()?)
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let argument = |index| {
        env::args()
            .nth(index)
            .context("give a database and a broker")
    };
    let connection = Connection::open(argument(1)?)?;
    connection.execute_batch(TABLES)?;
    let database = Arc::new(Database(Mutex::new(connection)));

    let client = Client::connect(argument(2)?.as_str()).await?;
    let mut orders = client.group_consumer(GroupConfig {
        listener: Some(database.clone()),
        session_timeout: Duration::from_secs(3),
        ..GroupConfig::new("sums", "orders")
    })?;
    let partitions = orders.partitions().err_into();
    partitions
        .try_for_each_concurrent(None, |it| database.add_all(it))
        .await
}
