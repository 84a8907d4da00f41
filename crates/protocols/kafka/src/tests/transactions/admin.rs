//! The requests of `kafka-transactions.sh`.

use quipu_model::Decision::Commit;

use super::{MAX_TIMEOUT_MS, Producer, V2, add, build, connect, with_producer};
use crate::{
    error::ErrorCode::{
        InvalidProducerEpoch, InvalidRegularExpression, InvalidRequest, TransactionalIdNotFound,
    },
    wire::messages::{
        describe_producers_request::DescribeProducersRequest,
        describe_transactions_request::DescribeTransactionsRequest,
        list_transactions_request::ListTransactionsRequest,
        write_txn_markers_request::WriteTxnMarkersRequest,
    },
};

fn describe_producers(partitions: Vec<i32>) -> DescribeProducersRequest {
    build(|r: &mut DescribeProducersRequest| {
        let topic = add(&mut r.topics);
        (topic.name, topic.partitions) = ("orders".into(), partitions);
    })
}

#[test]
fn descriptions_follow_the_transaction() {
    with_producer(&[V2], async |mut p| {
        assert_eq!(&*p.describe().await.state, "Empty");
        p.send("a").await;
        p.end(Commit).await;
        let ended = p.describe().await;
        assert_eq!((&*ended.state, ended.topics.len()), ("CompleteCommit", 0));
        p.send("b").await;
        p.send("c").await;
        let open = p.describe().await;
        assert_eq!((&*open.state, open.timeout_ms), ("Ongoing", MAX_TIMEOUT_MS));
        assert_eq!((open.producer_id, open.producer_epoch), (p.id, p.epoch));
        assert_eq!(
            (&*open.topics[0].name, open.topics[0].partitions[0]),
            ("orders", 0)
        );
        assert!(open.start_time_ms > 0);

        let topics = p.expect(&describe_producers(vec![0]), 0, &[]).await.topics;
        let state = &topics[0].partitions[0].producers[0];
        assert_eq!(
            (state.producer_id, state.producer_epoch),
            (p.id, p.epoch.into())
        );
        assert_eq!(
            (state.last_sequence, state.transaction_start_offset),
            (1, 2)
        );
    });
}

#[test]
fn list_applies_its_filters() {
    with_producer(&[V2], async |mut p| {
        let idle = Producer::start(p.address, "tx-idle", V2).await;
        p.send("a").await;
        let filter = |set: &dyn Fn(&mut ListTransactionsRequest)| build(set);
        let pattern = |text: &str| filter(&|r| r.transactional_id_pattern = Some(text.into()));
        let unknown_state = filter(&|r| r.state_filters = vec!["Open".into()]);
        for (request, expected) in [
            (pattern(""), &["tx", "tx-idle"][..]),
            (pattern("t."), &["tx"]),
            (
                filter(&|r| r.state_filters = vec!["Ongoing".into()]),
                &["tx"],
            ),
            (unknown_state.clone(), &[]),
            (
                filter(&|r| r.producer_id_filters = vec![idle.id, -5, -6]),
                &["tx-idle"],
            ),
            (filter(&|r| r.duration_filter = 0), &["tx"]),
            (filter(&|r| r.duration_filter = i64::MAX), &[]),
        ] {
            let listed = p.expect(&request, 2, &[]).await.transactions;
            let mut ids: Vec<_> = listed.iter().map(|it| &*it.transactional_id).collect();
            ids.sort_unstable();
            assert_eq!(ids, expected, "{request:?}");
        }
        let response = p.expect(&unknown_state, 0, &[]).await;
        assert_eq!(response.unknown_state_filters, unknown_state.state_filters);
        for invalid in ["a)|(b", "(a{1000}){1000}", &"a".repeat(1025)] {
            p.expect(&pattern(invalid), 2, &[InvalidRegularExpression])
                .await;
        }
    });
}

#[test]
fn administrator_can_only_abort_and_must_name_the_epoch() {
    with_producer(&[V2], async |mut p| {
        p.send("a").await;
        for (epoch, committed, errors) in [
            (p.epoch, true, &[InvalidRequest][..]),
            (p.epoch + 1, false, &[InvalidProducerEpoch]),
            (p.epoch, false, &[]),
        ] {
            let request = build(|r: &mut WriteTxnMarkersRequest| {
                let marker = add(&mut r.markers);
                (marker.producer_id, marker.producer_epoch) = (p.id, epoch);
                marker.committed = committed;
                let topic = add(&mut marker.topics);
                (topic.name, topic.partitions) = ("orders".into(), vec![0]);
            });
            p.expect(&request, 1, errors).await;
        }
        assert!(p.committed().await.is_empty());
    });
}

#[test]
fn repeated_names_do_not_make_responses_unbounded() {
    with_producer(&[V2], async |mut p| {
        for name in ["a", "b", "c", "d", "e", "f"] {
            Producer::start(p.address, name, V2).await.send(name).await;
        }
        let topics = p
            .client
            .ask(&describe_producers(vec![0; 100_000]))
            .await
            .topics;
        let counts = [0, 99_999].map(|at| topics[0].partitions[at].producers.len());
        assert_eq!(counts, [6, 0]);

        let request = DescribeTransactionsRequest {
            transactional_ids: vec!["unknown".into(); 1000],
        };
        p.expect(&request, 0, &[TransactionalIdNotFound]).await;

        let mut client = connect(p.address).await;
        client.post(&describe_producers(vec![0; 100_001]), 0).await;
        assert!(client.is_closed().await);
    });
}
