//! The keys of plain records in `Log/Produce`.

use quipu_proto::v1::{self, ErrorReason};

use crate::support::{Node, error_of, records_request};

#[tokio::test]
async fn a_key_reaches_partition_0_only_if_that_is_meant() {
    let node = Node::start().await;
    node.create("table", 6).await;
    let mut log = node.log().await;
    // "ada" belongs to partition 5, and "bob" to partition 0.
    for (key, partition, ignore_keys, is_stored) in [
        ("ada", 0, false, false),
        ("ada", 5, false, true),
        ("ada", 3, false, true),
        ("ada", 0, true, true),
        ("bob", 0, false, true),
    ] {
        let records = vec![v1::PlainRecord {
            key: Some(key.into()),
            ..v1::PlainRecord::default()
        }];
        let request = v1::ProduceRequest {
            payload: Some(v1::produce_request::Payload::Records(v1::PlainRecords {
                records,
            })),
            ignore_keys,
            ..records_request("table", partition, &[])
        };
        let produced = log.produce(request).await;
        assert_eq!(produced.is_ok(), is_stored, "{key} in {partition}");
        if let Err(refused) = produced {
            let error = error_of(&refused);
            assert_eq!(error.reason(), ErrorReason::InvalidRequest);
            assert!(error.message.contains("partition 5"), "{}", error.message);
        }
    }
    node.stop().await;
}
