use std::time::Duration;

use anyhow::Result;
use futures::future::try_join_all;
use quipu_client::{Client, ErrorReason, ProducerId, Record, SequencedProducer, partition_for_key};
use tokio::time::sleep;
use tokio_postgres::{Client as Database, Row, Transaction};

/// The tables of the application, the outbox, and the relay's state of each partition.
pub const TABLES: &str = "
    CREATE TABLE customers (name text PRIMARY KEY, orders bigint NOT NULL DEFAULT 0);
    CREATE TABLE orders (id bigint PRIMARY KEY, customer text NOT NULL, number bigint NOT NULL);

    CREATE TABLE outbox (
        id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
        key text NOT NULL,
        payload text NOT NULL,
        -- The target partition and the sequence number. Both are set before the row is sent.
        partition integer,
        sequence bigint
    );
    CREATE TABLE outbox_relay (
        partition integer PRIMARY KEY,
        producer_id bigint NOT NULL,
        next_sequence bigint NOT NULL DEFAULT 0
    );";

/// The maximum number of rows in a batch. The batch must be smaller than the topic's
/// `max.message.bytes`.
const MAX_ROWS: i64 = 500;
/// The polling interval of the relay while the outbox is empty.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Stores an order and its event in the same transaction, so either both are committed or none.
pub async fn place_order(transaction: &Transaction<'_>, id: i64, customer: &str) -> Result<()> {
    // This locks the customer's row until the transaction ends. The events of a customer therefore
    // get their ids in the order in which they are committed. Events that must stay in order need
    // such a lock or a single writer.
    let next = "UPDATE customers SET orders = orders + 1 WHERE name = $1 RETURNING orders";
    let number: i64 = transaction.query_one(next, &[&customer]).await?.get(0);
    let order = "INSERT INTO orders VALUES ($1, $2, $3)";
    transaction
        .execute(order, &[&id, &customer, &number])
        .await?;
    let event = "INSERT INTO outbox (key, payload) VALUES ($1, $2)";
    let payload = format!("{id} {number}");
    transaction.execute(event, &[&customer, &payload]).await?;
    Ok(())
}

/// Publishes each committed row of the outbox once. Rows with the same key stay in order. Returns
/// only after an error. The caller then starts it again, as after a crash. Several relays can run
/// at the same time.
pub async fn relay(database: &mut Database, client: &Client, topic: &str) -> Result<()> {
    let producers = producers(database, client, topic).await?;
    loop {
        let rows = take(database, producers.len() as u32).await?;
        let batches = rows.chunk_by(|a, b| partition(a) == partition(b));
        try_join_all(batches.map(|batch| publish(&producers, topic, batch))).await?;
        match rows.is_empty() {
            true => sleep(IDLE_POLL_INTERVAL).await,
            false => {
                let ids: Vec<i64> = rows.iter().map(|row| row.get("id")).collect();
                let done = "DELETE FROM outbox WHERE id = ANY($1)";
                database.execute(done, &[&ids]).await?;
            }
        }
    }
}

/// Returns a producer for each partition. Their ids are stored, so they are the same after every
/// start.
async fn producers(db: &Database, client: &Client, topic: &str) -> Result<Vec<SequencedProducer>> {
    let described = client.admin().describe_topic(topic).await?;
    let all = "SELECT partition, producer_id FROM outbox_relay ORDER BY partition";
    for partition in db.query(all, &[]).await?.len()..described.partitions.len() {
        let id = client.new_producer_id().await?.get();
        // Another relay may have inserted the row first.
        let insert = "INSERT INTO outbox_relay VALUES ($1, $2) ON CONFLICT DO NOTHING";
        db.execute(insert, &[&(partition as i32), &id]).await?;
    }
    let rows = db.query(all, &[]).await?.into_iter();
    let producer = |row: Row| {
        let id = ProducerId::new(row.get("producer_id"));
        client.sequenced_producer(topic, partition(&row) as u32, id)
    };
    Ok(rows.map(producer).collect())
}

/// Returns the rows that already have sequence numbers, because they may have been sent before. If
/// there are none, assigns numbers to the next rows and commits them before anything is sent.
async fn take(database: &mut Database, partitions: u32) -> Result<Vec<Row>> {
    let transaction = database.transaction().await?;
    // Only one relay can assign numbers at a time.
    let lock = "SELECT next_sequence FROM outbox_relay ORDER BY partition FOR UPDATE";
    let next = transaction.query(lock, &[]).await?;
    let numbered = "SELECT * FROM outbox WHERE partition IS NOT NULL ORDER BY partition, sequence";
    let rows = transaction.query(numbered, &[]).await?;
    if !rows.is_empty() {
        return Ok(rows);
    }
    let new = "SELECT id, key FROM outbox ORDER BY id LIMIT $1";
    let new = transaction.query(new, &[&MAX_ROWS]).await?;
    if new.is_empty() {
        return Ok(new);
    }
    let mut next: Vec<i64> = next.iter().map(|row| row.get(0)).collect();
    let (mut ids, mut partitions_of, mut sequences) = (vec![], vec![], vec![]);
    for row in &new {
        let partition = partition_for_key(text(row, "key"), partitions);
        let next = &mut next[partition as usize];
        ids.push(row.get::<_, i64>("id"));
        partitions_of.push(partition as i32);
        sequences.push(*next);
        *next += 1;
    }
    let set = "UPDATE outbox SET partition = new.partition, sequence = new.sequence
        FROM unnest($1::bigint[], $2::integer[], $3::bigint[]) AS new (id, partition, sequence)
        WHERE outbox.id = new.id";
    transaction
        .execute(set, &[&ids, &partitions_of, &sequences])
        .await?;
    let count = "UPDATE outbox_relay SET next_sequence = next_sequence +
        (SELECT count(*) FROM outbox WHERE outbox.partition = outbox_relay.partition)";
    transaction.execute(count, &[]).await?;
    let rows = transaction.query(numbered, &[]).await?;
    transaction.commit().await?;
    Ok(rows)
}

/// Sends rows of one partition as one batch. If the partition already has them, this has no effect.
async fn publish(producers: &[SequencedProducer], topic: &str, rows: &[Row]) -> Result<()> {
    let record = |row| {
        let record = Record::new(topic).key(text(row, "key"));
        record.value(text(row, "payload"))
    };
    let records: Vec<_> = rows.iter().map(record).collect();
    let first: i64 = rows[0].get("sequence");
    let producer = &producers[partition(&rows[0]) as usize];
    match producer.send(first as u64, &records).await {
        // The partition has stored a batch with these numbers, but cannot show its records.
        Err(error) if error.is(ErrorReason::DuplicateSequence) => Ok(()),
        sent => Ok(sent.map(drop)?),
    }
}

fn text<'a>(row: &'a Row, column: &str) -> &'a [u8] {
    row.get::<_, &str>(column).as_bytes()
}

fn partition(row: &Row) -> i32 {
    row.get("partition")
}
