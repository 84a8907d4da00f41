//! Share consumers do not filter, so the broker must skip markers and aborted records for them.

use quipu_model::Decision;

use super::{V2, with_producer};
use crate::tests::share_groups::{ACCEPT, Member};

#[test]
fn share_group_acquires_only_committed_records_and_ends_without_lag() {
    with_producer(&[V2], async |mut producer| {
        let (name, value) = ("share.auto.offset.reset", "earliest");
        producer.client.configure_group(name, value).await;
        for decision in [Decision::Abort, Decision::Commit] {
            producer.send("ended").await;
            producer.end(decision).await;
        }
        producer.send("open").await;
        let mut member = Member::join(producer.address, "first").await;
        assert_eq!(member.fetch().await, [(2, 1)]);
        assert_eq!(member.acknowledge(2, ACCEPT).await, 0);
        assert_eq!(producer.client.share_offsets().await, (4, 0));
        producer.end(Decision::Abort).await;
        assert_eq!(producer.client.share_offsets().await, (6, 0));

        let (name, value) = ("share.isolation.level", "read_uncommitted");
        producer.client.configure_group(name, value).await;
        producer.send("aborted").await;
        producer.end(Decision::Abort).await;
        producer.send("open").await;
        assert_eq!(member.fetch().await, [(6, 1), (8, 1)]);
    });
}
