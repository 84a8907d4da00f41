//! Open streams fail when their client loses its rights or its credentials.

use base64::{Engine, prelude::BASE64_STANDARD};
use prost::Message;
use quipu_client::{
    ErrorReason, GroupConfig, OffsetSpec, Outcome, ProducerConfig, ReceiverConfig, Record,
};
use quipu_model::acl::Operation::{Read, Write};
use quipu_proto::v1;

use super::{
    calls::{Caller, reason, requests},
    fixture::{GROUP, Right, SecureNode, TOPIC, acls, group, promptly, queue, topic},
    methods::methods,
};
use crate::plain::client::read_request;

const RIGHTS: [Right; 3] = [topic(Read), topic(Write), group(Read)];

#[derive(Clone, Copy, Debug)]
enum Revocation {
    AclsRemoved,
    PasswordChanged,
    UserDeleted,
}

impl Revocation {
    const VALUES: [Self; 3] = [Self::AclsRemoved, Self::PasswordChanged, Self::UserDeleted];

    /// Returns the reasons with which the user's calls may fail from now on.
    async fn apply(self, secure: &SecureNode) -> &'static [ErrorReason] {
        let access = secure.admin.access();
        match self {
            Self::AclsRemoved => {
                access.delete_acls(&acls("ada", &RIGHTS)).await.unwrap();
                return &[ErrorReason::TopicForbidden, ErrorReason::GroupForbidden];
            }
            Self::PasswordChanged => secure.set_password("ada", "new").await,
            Self::UserDeleted => access.delete_user("ada").await.unwrap(),
        }
        &[ErrorReason::Unauthenticated]
    }
}

#[tokio::test]
async fn next_response_of_an_open_stream_is_the_refusal() {
    for revocation in Revocation::VALUES {
        let secure = SecureNode::start().await;
        // Each number counts the responses until the stream is idle.
        for (name, count) in [
            ("Log/ProduceStream", 1),
            ("Log/FetchStream", 1),
            ("Queue/Receive", 2),
            ("Groups/Session", 2),
        ] {
            secure.user("ada", &RIGHTS).await;
            let mut caller = Caller::new(&secure, secure.certs.anonymous());
            caller.header = Some(format!("Basic {}", BASE64_STANDARD.encode("ada:ada")));
            let method = methods().into_iter().find(|it| it.name == name).unwrap();
            let (sender, requests) = requests(method.request.clone());
            let sender = (name != "Log/FetchStream").then_some(sender);
            let mut responses = caller.open(&method.path(), requests).await.unwrap();
            for _ in 0..count {
                assert_eq!(responses.next().await.unwrap(), None, "{name}");
            }
            let expected = revocation.apply(&secure).await;
            if name == "Log/ProduceStream" {
                sender.as_ref().unwrap().send(method.request).unwrap();
            }
            let actual = reason(&responses.next().await);
            assert!(
                actual.is_some_and(|it| expected.contains(&it)),
                "{name}, {revocation:?}: {actual:?}"
            );
        }
        let end = secure
            .admin
            .admin()
            .list_offset(TOPIC, 0, OffsetSpec::Latest)
            .await;
        assert_eq!(end.unwrap().offset.get(), 1);
        secure.stop().await;
    }
}

#[tokio::test]
async fn a_waiting_read_returns_no_record_after_a_revocation() {
    let secure = SecureNode::start().await;
    secure.user("ada", &RIGHTS).await;
    let mut caller = Caller::new(&secure, secure.certs.anonymous());
    caller.header = Some(format!("Basic {}", BASE64_STANDARD.encode("ada:ada")));
    let read = |max_wait_ms| {
        let request = v1::ReadRequest {
            max_wait_ms,
            ..read_request(TOPIC, 0)
        };
        caller.call("/quipu.v1.Records/Read", request.encode_to_vec().into())
    };
    let revoking = async {
        // This read gives the other one the time to begin its wait.
        read(100).await.unwrap();
        Revocation::AclsRemoved.apply(&secure).await;
        secure.send("secret").await;
    };
    let (waiting, ()) = tokio::join!(read(10_000), revoking);
    assert_eq!(reason(&waiting), Some(v1::ErrorReason::TopicForbidden));
    secure.stop().await;
}

#[tokio::test]
async fn running_clients_report_a_revocation_as_permanent() {
    for revocation in Revocation::VALUES {
        let secure = SecureNode::start().await;
        let client = secure.user("ada", &RIGHTS).await;
        let producer = client.producer(ProducerConfig::default()).await.unwrap();
        producer.send(Record::new(TOPIC).value("a")).await.unwrap();
        let mut member = client
            .group_consumer(GroupConfig::new(GROUP, TOPIC))
            .unwrap();
        let _tracker = member.tracker();
        member.recv().await.unwrap().unwrap();
        let mut receiver = queue(&client)
            .receiver(ReceiverConfig::default())
            .await
            .unwrap();
        receiver.recv().await.unwrap().accept().await.unwrap();

        let expected = revocation.apply(&secure).await;
        secure.send("secret").await;
        for error in [
            promptly(producer.send(Record::new(TOPIC).value("b")))
                .await
                .unwrap_err(),
            promptly(member.recv()).await.unwrap().unwrap_err(),
            promptly(receiver.recv()).await.unwrap_err(),
        ] {
            assert!(expected.iter().any(|it| error.is(*it)), "{error:?}");
            assert!(!error.is_retryable(), "{error:?}");
            assert_eq!(error.outcome(), Outcome::Definite, "{error:?}");
        }
        secure.stop().await;
    }
}
