//! `ReadKey` and `AppendToKey`, mostly through the Rust client. The simulator adds faults.

use std::time::Duration;

use futures::future::join_all;
use quipu_broker::Membership;
use quipu_client::{
    Client,
    Condition::{self, NoRecord, UnchangedSince},
    ConsumerRecord, ErrorReason, KeyAppended, KeyStart, KeyStream, Offset, Outcome, ProducerConfig,
    Result, TransactionalProducerConfig, partition_for_key,
};
use quipu_model::NodeId;
use quipu_proto::v1::{self, append_to_key_request};
use tokio::time::{sleep, timeout};
use tonic::{Code, Request};
use tonic_types::StatusExt;

use super::client::{self as grpc, add_partitions, create, delete_before, plain};
use crate::{
    queues::client::eventually,
    support::{Node, error_of},
};

const TOPIC: &str = "wallets";
const PATIENCE: Duration = Duration::from_secs(60);
const INDEXED: (&str, &str) = ("quipu.key.index.enable", "true");
const COMPACTED: [(&str, &str); 4] = [
    ("cleanup.policy", "compact"),
    ("segment.ms", "1000"),
    ("delete.retention.ms", "100"),
    ("min.cleanable.dirty.ratio", "0"),
];

struct Setup {
    node: Node,
    client: Client,
}

impl Setup {
    async fn new(settings: &[(&str, &str)]) -> Self {
        let node = Node::start_with(|config| {
            config.retention_interval = Duration::from_millis(100);
            config.store.compaction_bytes_per_second = u64::MAX;
        })
        .await;
        create(&node, TOPIC, 1, settings).await;
        let client = Client::connect(node.grpc_address().to_string().as_str()).await;
        let client = client.unwrap();
        Self { node, client }
    }

    fn key(&self, key: &str) -> KeyStream {
        self.client.key(TOPIC, key)
    }
}

async fn put(stream: &KeyStream, value: &str, condition: Condition) -> Result<KeyAppended> {
    let record = stream.record().value(value);
    stream.append([record], condition).await
}

fn since(offset: u64) -> Condition {
    UnchangedSince(Offset::new(offset))
}

fn texts(records: &[ConsumerRecord]) -> Vec<&str> {
    records.iter().map(|it| it.text().unwrap()).collect()
}

fn conflict(result: Result<KeyAppended>) -> u64 {
    result.unwrap_err().conflict().unwrap().get()
}

fn assert_fails<T: std::fmt::Debug>(result: Result<T>, reason: ErrorReason) {
    let error = result.unwrap_err();
    assert!(error.is(reason), "{error}");
    assert_eq!(error.outcome(), Outcome::Definite, "{error}");
}

fn new_key_request(key: &str, id: &str, texts: &[&str]) -> v1::AppendToKeyRequest {
    v1::AppendToKeyRequest {
        topic: TOPIC.to_owned(),
        key: key.to_owned().into(),
        records: plain(texts),
        condition: Some(append_to_key_request::Condition::NoRecord(true)),
        append_id: id.to_owned(),
        ..Default::default()
    }
}

#[tokio::test]
async fn of_racing_appends_one_stores_its_records_and_the_others_name_it() {
    let setup = Setup::new(&[]).await;
    let ada = setup.key("ada");
    let mut condition = NoRecord;
    for round in 0..20 {
        let events = || [ada.record().value("paid"), ada.record().value("fee")];
        let racing = (0..8).map(|_| ada.append(events(), condition));
        let (won, lost): (Vec<_>, _) = join_all(racing).await.into_iter().partition(Result::is_ok);
        assert_eq!(won.len(), 1);
        assert!(lost.into_iter().all(|it| conflict(it) == 2 * round));
        condition = UnchangedSince(ada.last().await.unwrap().next_offset);
    }
    let history = ada.read_from(Offset::ZERO).await.unwrap();
    assert_eq!(texts(&history.records), ["paid", "fee"].repeat(20));
    // The appends have taken no place of a producer.
    let log = grpc::Client::of(&setup.node).await;
    assert_eq!(log.stored(TOPIC).await.len(), 40);
    let mut fetching = setup.node.log().await;
    let fetched = fetching.fetch(crate::support::fetch(TOPIC, 0, 0)).await;
    let mut batches = quipu_model::batch::split_batches(fetched.unwrap().into_inner().batches);
    assert!(batches.all(|it| it.unwrap().header().producer_id.get() < 0));
}

#[tokio::test]
async fn the_records_of_a_producer_count_and_those_of_other_keys_do_not() {
    let setup = Setup::new(&[]).await;
    let (ada, bob) = (setup.key("ada"), setup.key("bob"));
    let records = grpc::Client::of(&setup.node).await;
    records
        .fill(TOPIC, &["bob:1", "ada:2", "ada:3", "bob:4", "5"])
        .await;
    assert_eq!(conflict(put(&ada, "x", NoRecord).await), 1);
    assert_eq!(conflict(put(&ada, "x", since(2)).await), 2);
    assert_eq!(put(&ada, "6", since(3)).await.unwrap().offset.get(), 5);
    assert_fails(
        put(&bob, "x", since(7)).await,
        ErrorReason::OffsetOutOfRange,
    );

    let history = ada.read_from(Offset::new(2)).await.unwrap();
    assert_eq!(texts(&history.records), ["3", "6"]);
    let last = bob.last().await.unwrap();
    assert_eq!(texts(last.record.as_slice()), ["4"]);
    assert_eq!(last.next_offset.get(), 6);
    assert_eq!(setup.key("cy").last().await.unwrap().record, None);
}

#[tokio::test]
async fn a_long_history_comes_in_pages() {
    let setup = Setup::new(&[]).await;
    let (ada, value) = (setup.key("ada"), "x".repeat(400_000));
    for offset in [0, 2, 4] {
        let two = [ada.record().value(&value), ada.record().value(&value)];
        ada.append(two, since(offset)).await.unwrap();
    }
    let page = ada
        .read_page(KeyStart::Offset(Offset::new(1)))
        .await
        .unwrap();
    assert_eq!((page.next_offset.get(), page.has_more), (3, true));
    let all = ada.read_from(Offset::ZERO).await.unwrap();
    assert!(all.records.iter().map(|it| it.offset.get()).eq(0..6));
}

#[tokio::test]
async fn an_open_transaction_delays_only_its_keys_and_counts_if_it_commits() {
    let setup = Setup::new(&[]).await;
    let (ada, bob) = (setup.key("ada"), setup.key("bob"));
    let config = TransactionalProducerConfig::default();
    let mut producer = setup
        .client
        .transactional_producer("t", config)
        .await
        .unwrap();
    for commits in [false, true] {
        let unchanged = UnchangedSince(ada.last().await.unwrap().next_offset);
        let transaction = producer.begin().await.unwrap();
        let written = transaction.send(ada.record().value("open")).await.unwrap();
        let ending = async {
            // These calls give the others time to arrive, and pass the open transaction.
            let next = bob.last().await.unwrap().next_offset;
            let stored = put(&bob, "b", UnchangedSince(next)).await.unwrap();
            assert_eq!(bob.last().await.unwrap().next_offset, stored.next_offset);
            match commits {
                true => transaction.commit().await.unwrap(),
                false => transaction.abort().await.unwrap(),
            }
        };
        let (appended, last, ()) = tokio::join!(put(&ada, "a", unchanged), ada.last(), ending);
        let is_seen = texts(last.unwrap().record.as_slice()) == ["open"];
        assert_eq!(is_seen, commits);
        let other = appended.err().map(|it| it.conflict().unwrap());
        assert_eq!(other, written.offset.filter(|_| commits));
    }
    let history = ada.read_from(Offset::ZERO).await.unwrap();
    assert_eq!(texts(&history.records), ["a", "open"]);
}

#[tokio::test]
async fn a_repetition_returns_the_first_result_also_after_a_restart() {
    let setup = Setup::new(&[]).await;
    let ada = setup.key("ada");
    let events = |last| [ada.record().value("a"), ada.record().value(last)];
    let first = ada
        .append_with_id("1", events("b"), NoRecord)
        .await
        .unwrap();
    put(&ada, "c", UnchangedSince(first.next_offset))
        .await
        .unwrap();
    for (id, last) in [("2", "b"), ("1", "other")] {
        assert_eq!(
            conflict(ada.append_with_id(id, events(last), NoRecord).await),
            0
        );
    }

    let node = setup.node.restart().await;
    let mut records = grpc::Client::of(&node).await.0;
    let again = records.append_to_key(new_key_request("ada", "1", &["a", "b"]));
    let again = again.await.unwrap().into_inner();
    assert_eq!(
        (again.offset, again.next_offset, again.duplicate),
        (0, 2, true)
    );
}

#[tokio::test]
async fn deleted_records_fail_an_offset_before_them_and_leave_new_keys_usable() {
    let setup = Setup::new(&[]).await;
    let (ada, bob) = (setup.key("ada"), setup.key("bob"));
    put(&ada, "gone", NoRecord).await.unwrap();
    put(&bob, "kept", NoRecord).await.unwrap();
    delete_before(&setup.node, TOPIC, 1).await;
    assert_fails(
        put(&ada, "x", since(0)).await,
        ErrorReason::OffsetOutOfRange,
    );
    assert_fails(
        ada.read_from(Offset::ZERO).await,
        ErrorReason::OffsetOutOfRange,
    );
    assert_eq!(texts(&bob.read_retained().await.unwrap().records), ["kept"]);
    assert_eq!(conflict(put(&bob, "x", NoRecord).await), 1);
    put(&setup.key("cy"), "new", NoRecord).await.unwrap();
    put(&ada, "again", since(1)).await.unwrap();
}

#[tokio::test]
async fn a_repetition_for_a_new_key_does_not_store_deleted_records_again() {
    let setup = Setup::new(&[]).await;
    let ada = setup.key("ada");
    let repeat = || ada.append_with_id("1", [ada.record().value("opened")], NoRecord);
    repeat().await.unwrap();
    delete_before(&setup.node, TOPIC, 1).await;
    let hidden = repeat().await.unwrap_err();
    assert!(hidden.is(ErrorReason::OffsetOutOfRange), "{hidden}");
    assert_eq!(hidden.outcome(), Outcome::Indefinite);
    // Another record of the key does not prove that no attempt was stored.
    assert_eq!(put(&ada, "new", NoRecord).await.unwrap().offset.get(), 1);
    let hidden = repeat().await.unwrap_err();
    assert!(hidden.is(ErrorReason::KeyConflict), "{hidden}");
    assert_eq!(hidden.outcome(), Outcome::Indefinite);
    create_with_own_id(&setup.key("bob")).await;
}

/// After deletions, the offset of a read lets a caller with its own id create a key once.
async fn create_with_own_id(stream: &KeyStream) {
    let last = stream.last().await.unwrap();
    assert_eq!(last.record, None);
    for is_duplicate in [false, true] {
        let records = [stream.record().value("created")];
        let appended = stream.append_with_id("2", records, UnchangedSince(last.next_offset));
        assert_eq!(appended.await.unwrap().is_duplicate, is_duplicate);
    }
}

#[tokio::test]
async fn a_repetition_is_compared_with_all_records_of_a_large_batch() {
    for codec in ["producer", "zstd"] {
        let setup = Setup::new(&[INDEXED, ("compression.type", codec)]).await;
        let (ada, value) = (setup.key("ada"), "x".repeat(10_000));
        let events = |last| [value.as_str(), &value, last].map(|it| ada.record().value(it));
        for is_duplicate in [false, true] {
            let appended = ada.append_with_id("1", events("a"), since(0)).await;
            assert_eq!(appended.unwrap().is_duplicate, is_duplicate);
        }
        let other = ada.append_with_id("1", events("b"), since(0)).await;
        assert_eq!(conflict(other), 0);
        let history = ada.read_from(Offset::new(1)).await.unwrap();
        assert_eq!(texts(&history.records), [&value, "a"]);
        assert_eq!(texts(ada.last().await.unwrap().record.as_slice()), ["a"]);
    }
}

#[tokio::test]
async fn concurrent_calls_of_a_client_get_their_own_results() {
    let setup = Setup::new(&[INDEXED]).await;
    let names: Vec<_> = (0..200).map(|it| it.to_string()).collect();
    let keys: Vec<_> = names.iter().map(|it| setup.key(it)).collect();
    let taken = put(&keys[7], "7", NoRecord).await.unwrap();
    let appends = keys.iter().zip(&names);
    let appends = appends.map(|(key, name)| put(key, name, since(0)));
    let mut appended = join_all(appends).await;
    assert_eq!(conflict(std::mem::replace(&mut appended[7], Ok(taken))), 0);
    let read = join_all(keys.iter().map(KeyStream::last)).await;
    for ((name, appended), read) in names.iter().zip(appended).zip(read) {
        let record = read.unwrap().record.unwrap();
        assert_eq!(record.text().unwrap(), name);
        assert_eq!(record.offset, appended.unwrap().offset);
    }
}

#[tokio::test]
async fn a_call_that_waits_does_not_delay_the_others_of_its_request() {
    let setup = Setup::new(&[]).await;
    let config = TransactionalProducerConfig::default();
    let producer = setup.client.transactional_producer("t", config).await;
    let (mut producer, ada) = (producer.unwrap(), setup.key("ada"));
    let transaction = producer.begin().await.unwrap();
    transaction.send(ada.record().value("open")).await.unwrap();
    let mut records = grpc::Client::of(&setup.node).await.0;
    let calls = vec![last_request("ada"), last_request("bob")];
    let reading = records.read_keys(v1::ReadKeysRequest { calls }).await;
    let mut responses = reading.unwrap().into_inner();
    let mut indexes = async || {
        let results = responses.message().await.unwrap()?.results;
        Some(results.iter().map(|it| it.index).collect::<Vec<_>>())
    };
    assert_eq!(indexes().await, Some(vec![1]));
    transaction.commit().await.unwrap();
    assert_eq!(indexes().await, Some(vec![0]));
    assert_eq!(indexes().await, None);

    let calls = vec![last_request("ada"); 65];
    let refused = records.read_keys(v1::ReadKeysRequest { calls }).await;
    assert_eq!(refused.unwrap_err().code(), Code::InvalidArgument);
}

#[tokio::test]
async fn a_compacted_topic_stays_a_store_and_admits_what_it_has_forgotten() {
    let setup = Setup::new(&COMPACTED).await;
    let [ada, bob, cy] = ["ada", "bob", "cy"].map(|it| setup.key(it));
    let repeat = || cy.append_with_id("1", [cy.record().value("replaced")], NoRecord);
    repeat().await.unwrap();
    put(&cy, "new", since(1)).await.unwrap();
    put(&ada, "old", NoRecord).await.unwrap();
    put(&bob, "deleted", NoRecord).await.unwrap();
    bob.append([bob.record()], since(4)).await.unwrap();
    let removal = async {
        while bob.last().await.unwrap().record.is_some() {
            sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(PATIENCE, removal).await.unwrap();

    assert_fails(
        put(&bob, "x", since(4)).await,
        ErrorReason::OffsetOutOfRange,
    );
    assert_fails(
        bob.read_from(Offset::new(4)).await,
        ErrorReason::OffsetOutOfRange,
    );
    put(&bob, "again", NoRecord).await.unwrap();
    create_with_own_id(&setup.key("dee")).await;
    // Its record shows that the removed tombstone was of another key.
    put(&ada, "set", since(3)).await.unwrap();
    assert_eq!(conflict(put(&cy, "x", NoRecord).await), 1);
    let unknown = repeat().await.unwrap_err();
    assert!(unknown.is(ErrorReason::KeyConflict), "{unknown}");
    assert_eq!(
        (unknown.outcome(), unknown.conflict()),
        (Outcome::Indefinite, None)
    );
}

#[tokio::test]
async fn added_partitions_fail_the_keys_that_have_ever_moved() {
    let setup = Setup::new(&[]).await;
    let key_with = |places| {
        let has_them =
            |key: &String| [2, 3].map(|it| partition_for_key(key.as_bytes(), it)) == places;
        setup.key(&(0..).map(|it: u32| it.to_string()).find(has_them).unwrap())
    };
    let (stayed, moved, returned) = (key_with([0, 0]), key_with([0, 2]), key_with([1, 0]));
    put(&stayed, "a", NoRecord).await.unwrap();
    for count in [2, 3] {
        add_partitions(&setup.node, TOPIC, count).await;
    }
    for stream in [&moved, &returned] {
        assert_fails(stream.last().await, ErrorReason::KeyMoved);
        assert_fails(put(stream, "x", NoRecord).await, ErrorReason::KeyMoved);
    }
    put(&stayed, "b", since(1)).await.unwrap();
}

#[tokio::test]
async fn a_stream_refuses_a_later_topic_with_its_name() {
    let setup = Setup::new(&[]).await;
    let ada = setup.key("ada");
    let unchanged = UnchangedSince(ada.last().await.unwrap().next_offset);
    setup.node.delete(TOPIC).await;
    create(&setup.node, TOPIC, 1, &[]).await;
    assert_fails(put(&ada, "x", unchanged).await, ErrorReason::UnknownTopic);
    put(&setup.key("ada"), "a", unchanged).await.unwrap();
}

#[tokio::test]
async fn invalid_appends_store_nothing() {
    let setup = Setup::new(&[("max.message.bytes", "2000")]).await;
    let mut records = grpc::Client::of(&setup.node).await.0;
    let unconditional = v1::AppendToKeyRequest {
        condition: None,
        ..new_key_request("ada", "1", &["a"])
    };
    for request in [
        unconditional,
        new_key_request("ada", "", &["a"]),
        new_key_request("ada", "1", &[]),
        new_key_request("ada", "1", &["a", "bob:b"]),
        new_key_request("ada", "1", &["a", &"x".repeat(2000)]),
    ] {
        let status = records.append_to_key(request).await.unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument, "{status:?}");
    }
    let (ada, bob) = (setup.key("ada"), setup.key("bob"));
    ada.append([bob.record()], NoRecord).await.unwrap_err();
    let producer = setup
        .client
        .producer(ProducerConfig::default())
        .await
        .unwrap();
    let sent = producer.send(ada.record().value("a")).await.unwrap();
    assert_eq!(sent.offset, Some(Offset::ZERO));
}

#[tokio::test]
async fn quotas_delay_both_calls() {
    let setup = Setup::new(&[]).await;
    let quota = v1::AlterQuotaRequest {
        user: None,
        client_id: Some("slow".to_owned()),
        produce_bytes_per_second: Some(10_000),
        fetch_bytes_per_second: Some(10_000),
    };
    setup.node.admin().await.alter_quota(quota).await.unwrap();
    fn slow<T>(message: T) -> Request<T> {
        let (mut request, name) = (Request::new(message), "slow".parse().unwrap());
        request.metadata_mut().insert("quipu-client-id", name);
        request
    }
    let mut records = grpc::Client::of(&setup.node).await.0;
    let append = new_key_request("ada", "1", &[&"x".repeat(500_000)]);
    let appended = records.append_to_key(slow(append)).await.unwrap();
    assert!(appended.into_inner().throttle_time_ms > 0);
    let read = records.read_key(slow(last_request("ada"))).await.unwrap();
    assert!(read.into_inner().throttle_time_ms > 0);
}

fn last_request(key: &str) -> v1::ReadKeyRequest {
    v1::ReadKeyRequest {
        topic: TOPIC.to_owned(),
        key: key.to_owned().into(),
        last: true,
        ..Default::default()
    }
}

#[tokio::test]
async fn a_node_without_the_replica_forwards_results_and_conflicts() {
    let first = Node::start().await;
    let second = Node::start_with(|config| {
        config.node_id = NodeId::new(2);
        config.membership = Membership::Join(vec![first.grpc_address().to_string()]);
    })
    .await;
    eventually(async || first.cluster().await.nodes.len() == 2).await;
    let topic = v1::CreateTopicRequest {
        name: TOPIC.to_owned(),
        partitions: 1,
        replication_factor: 1,
        ..Default::default()
    };
    first.admin().await.create_topic(topic).await.unwrap();
    let mut forwarded = Vec::new();
    for node in [&first, &second] {
        let client = grpc::Client::of(node).await;
        // This call waits until the node is ready.
        client.stored(TOPIC).await;
        let mut records = client.0;
        let stored = records.append_to_key(new_key_request("ada", "1", &["a"]));
        let stored = stored.await.unwrap().into_inner();
        assert_eq!(
            (stored.offset, stored.duplicate),
            (0, !forwarded.is_empty())
        );
        forwarded.push(stored.forwarded);

        let other = records.append_to_key(new_key_request("ada", "2", &["b"]));
        let status = other.await.unwrap_err();
        assert_eq!(status.code(), Code::Aborted);
        assert_eq!(error_of(&status).outcome(), v1::Outcome::Definite);
        let info = status.get_details_error_info().unwrap();
        assert_eq!(info.metadata["conflict_offset"], "0");
        let read = records.read_key(last_request("ada")).await.unwrap();
        assert_eq!(grpc::values(&read.into_inner().records), ["a"]);
    }
    assert_ne!(forwarded[0], forwarded[1]);
    second.stop().await;
    first.stop().await;
}

#[test]
fn a_leader_of_release_0_6_finds_no_operation_in_a_conditional_append() {
    use prost::Message;
    use quipu_proto::peer::v1::{AppendToKey, RecordsCall, records_call::Operation};

    /// The operations of that release. It refuses a call without one.
    #[derive(PartialEq, Message)]
    struct OldCall {
        #[prost(bytes, optional, tag = "3")]
        append: Option<Vec<u8>>,
        #[prost(bytes, optional, tag = "4")]
        read: Option<Vec<u8>>,
        #[prost(bytes, optional, tag = "5")]
        sync: Option<Vec<u8>>,
    }
    let call = RecordsCall {
        operation: Some(Operation::AppendToKey(AppendToKey::default())),
        ..Default::default()
    };
    let decoded = OldCall::decode(&call.encode_to_vec()[..]).unwrap();
    assert_eq!(decoded, OldCall::default());
}
