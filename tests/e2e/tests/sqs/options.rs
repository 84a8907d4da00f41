//! Each attribute and field of SQS's API reference is applied, refused, or changes no result.
//! `fifo`, `moves` and `retention` have those of their subjects.

use serde_json::{Value, json};

use super::{
    running::{Running, bodies},
    target,
};

/// What a probe sees after it has sent two equal messages, and received twice.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Seen {
    /// The code with which the first request has failed.
    Refused(&'static str),
    /// The numbers of messages in the two responses.
    Received(usize, usize),
}
use Seen::{Received, Refused};

const VALUE: Seen = Refused("InvalidParameterValue");
/// The result without any option, and thus that of a hint.
const PLAIN: Seen = Received(2, 0);

/// The part of the probe that gets the option.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Place {
    Queue,
    Send,
    Receive,
    FifoQueue,
    FifoSend,
}

fn arn(queue: &str) -> String {
    format!("arn:aws:sqs:us-east-1:123456789012:{queue}")
}

/// Returns the numbers of received messages, or the code of the first error.
async fn probe(node: &Running, stem: &str, place: Place, option: &Value) -> Result<Seen, String> {
    let is_fifo = matches!(place, Place::FifoQueue | Place::FifoSend);
    let queue = format!("{stem}{}", if is_fifo { ".fifo" } else { "" });
    let with = |places: &[Place], mut params: Value| {
        if places.contains(&place) {
            let fields = params.as_object_mut().unwrap();
            fields.extend(option.as_object().unwrap().clone());
        }
        params
    };
    let call = async |action, params| {
        let response = node.endpoint.call_on(&queue, action, params).await;
        match response["__type"].as_str() {
            Some(code) => Err(code.replace("com.amazonaws.sqs#", "")),
            None => Ok(response["Messages"].as_array().map_or(0, Vec::len)),
        }
    };
    let kind = match is_fifo {
        true => json!({"FifoQueue": "true", "ContentBasedDeduplication": "true"}),
        false => json!({}),
    };
    let attributes = with(&[Place::Queue, Place::FifoQueue], kind);
    call(
        "CreateQueue",
        json!({"QueueName": queue, "Attributes": attributes}),
    )
    .await?;
    for group in ["a", "b"] {
        let message = json!({"MessageBody": "x".repeat(2000), "MessageGroupId": group});
        call(
            "SendMessage",
            with(&[Place::Send, Place::FifoSend], message),
        )
        .await?;
    }
    let request = with(&[Place::Receive], json!({"MaxNumberOfMessages": 10}));
    let first = call("ReceiveMessage", request.clone()).await?;
    Ok(Received(first, call("ReceiveMessage", request).await?))
}

#[tokio::test]
async fn each_option_is_applied_or_refused_or_changes_no_result() {
    use Place::{FifoQueue, FifoSend, Queue, Receive, Send};
    let node = Running::start().await;
    let admits = |policy: Value| json!({"RedriveAllowPolicy": policy.to_string()});
    let by_queue = json!({"redrivePermission": "byQueue", "sourceQueueArns": [arn("case-0")]});
    node.create("for-one", admits(by_queue)).await;
    node.create("for-all", admits(json!({"redrivePermission": "allowAll"})))
        .await;
    node.create("for-none", admits(json!({"redrivePermission": "denyAll"})))
        .await;
    let redrive = |to| {
        let policy = json!({"deadLetterTargetArn": arn(to), "maxReceiveCount": 1});
        json!({"RedrivePolicy": policy.to_string(), "VisibilityTimeout": "0"})
    };
    let policy = |effect| json!({"Policy": json!({"Statement": [{"Effect": effect}]}).to_string()});
    let attribute =
        |name: &str, value: &str| json!({name: {"DataType": "String", "StringValue": value}});
    let own = |name, value| json!({"MessageAttributes": attribute(name, value)});
    let system = |name| json!({"MessageSystemAttributes": attribute(name, "Root=1")});
    let table = [
        (Queue, redrive("for-one"), Received(2, 0)),
        (Queue, redrive("for-all"), Received(2, 0)),
        (Queue, redrive("for-one"), VALUE),
        (Queue, redrive("for-none"), VALUE),
        (Queue, admits(json!({"redrivePermission": "some"})), VALUE),
        (Queue, json!({}), PLAIN),
        (Queue, json!({"DelaySeconds": "900"}), Received(0, 0)),
        (Queue, json!({"MaximumMessageSize": "1024"}), VALUE),
        (Queue, json!({"VisibilityTimeout": "0"}), Received(2, 2)),
        (Queue, json!({"ReceiveMessageWaitTimeSeconds": "1"}), PLAIN),
        (Queue, policy("Allow"), PLAIN),
        (Queue, policy("Deny"), Refused("InvalidAttributeValue")),
        (Queue, json!({"KmsMasterKeyId": "alias/aws/sqs"}), PLAIN),
        (Queue, json!({"KmsDataKeyReusePeriodSeconds": "60"}), PLAIN),
        (Queue, json!({"SqsManagedSseEnabled": "true"}), PLAIN),
        (
            Queue,
            json!({"DeduplicationScope": "queue"}),
            Refused("InvalidAttributeName"),
        ),
        (FifoQueue, json!({}), Received(1, 0)),
        (
            FifoQueue,
            json!({"ContentBasedDeduplication": "false"}),
            VALUE,
        ),
        (
            FifoQueue,
            json!({"DeduplicationScope": "messageGroup"}),
            Received(2, 0),
        ),
        (
            FifoQueue,
            json!({"FifoThroughputLimit": "perMessageGroupId"}),
            Received(1, 0),
        ),
        (Send, json!({"DelaySeconds": 900}), Received(0, 0)),
        (Send, json!({"MessageGroupId": "one"}), PLAIN),
        (Send, json!({"MessageDeduplicationId": "1"}), VALUE),
        (Send, system("AWSTraceHeader"), PLAIN),
        (Send, system("Other"), VALUE),
        (Send, own("quipu-deliver-at-ms", "1700000000000.5"), PLAIN),
        (Send, own("quipu-deliver-at-ms", "1700000000"), VALUE),
        (
            Send,
            own("quipu-expires-at-ms", "1700000000000.5"),
            Received(0, 0),
        ),
        (Send, own("quipu-expires-at-ms", "soon"), VALUE),
        (Send, own("quipu-priority", "high"), VALUE),
        (FifoSend, json!({"DelaySeconds": 1}), VALUE),
        (
            FifoSend,
            json!({"MessageDeduplicationId": "1"}),
            Received(1, 0),
        ),
        (Receive, json!({"MaxNumberOfMessages": 1}), Received(1, 1)),
        (Receive, json!({"VisibilityTimeout": 0}), Received(2, 2)),
        (Receive, json!({"WaitTimeSeconds": 21}), VALUE),
        (Receive, json!({"ReceiveRequestAttemptId": "1"}), PLAIN),
        (Receive, json!({"ReceiveRequestAttemptId": "a b"}), VALUE),
    ];
    for (index, (place, option, expected)) in table.into_iter().enumerate() {
        let expected = match expected {
            Refused(code) => Err(code.to_owned()),
            received => Ok(received),
        };
        let seen = probe(&node, &format!("case-{index}"), place, &option).await;
        assert_eq!(seen, expected, "{place:?} {option}");
    }
    node.stop().await;
}

#[tokio::test]
async fn the_fields_that_shape_a_response_are_applied() {
    let node = Running::start().await;
    node.create("other", json!({})).await;
    node.create("q", json!({})).await;
    let tagged = json!({"QueueName": "q", "tags": {"team": "shop"}});
    node.ok("q", "CreateQueue", tagged).await;
    let text = |value| json!({"DataType": "String", "StringValue": value});
    let message = json!({
        "MessageBody": "x",
        "MessageAttributes": {"color": text("red"), "size": text("9")},
        "MessageSystemAttributes": {"AWSTraceHeader": text("Root=1")},
    });
    node.ok("q", "SendMessage", message).await;
    let url = |queue| format!("http://h/123456789012/{queue}");
    let (system, trace) = (
        "/Messages/0/Attributes",
        json!({"AWSTraceHeader": "Root=1"}),
    );
    let names = json!(["AWSTraceHeader"]);
    for (action, mut params, pointer, expected) in [
        ("ListQueueTags", json!({}), "/Tags", json!({"team": "shop"})),
        (
            "ListQueues",
            json!({"QueueNamePrefix": "q"}),
            "/QueueUrls",
            json!([url("q")]),
        ),
        (
            "ListQueues",
            json!({"MaxResults": 1}),
            "/NextToken",
            json!("q"),
        ),
        (
            "ListQueues",
            json!({"NextToken": "q"}),
            "/QueueUrls",
            json!([url("q")]),
        ),
        (
            "GetQueueUrl",
            json!({"QueueName": "q", "QueueOwnerAWSAccountId": "7"}),
            "/QueueUrl",
            json!(url("q")),
        ),
        (
            "GetQueueAttributes",
            json!({"AttributeNames": ["DelaySeconds"]}),
            "/Attributes",
            json!({"DelaySeconds": "0"}),
        ),
        (
            "ReceiveMessage",
            json!({"AttributeNames": names}),
            system,
            trace.clone(),
        ),
        (
            "ReceiveMessage",
            json!({"MessageSystemAttributeNames": names}),
            system,
            trace,
        ),
        (
            "ReceiveMessage",
            json!({"MessageAttributeNames": ["color"]}),
            "/Messages/0/MessageAttributes",
            json!({"color": text("red")}),
        ),
    ] {
        params["VisibilityTimeout"] = 0.into();
        let response = node.ok("q", action, params).await;
        assert_eq!(response.pointer(pointer), Some(&expected), "{response}");
    }
    node.stop().await;
}

/// Returns the headers of a request from a region.
fn signed(region: &str, action: &str) -> String {
    format!(
        "X-Amz-Date: 20200101T000000Z\r\nAuthorization: AWS4-HMAC-SHA256 \
         Credential=id/20200101/{region}/sqs/aws4_request, SignedHeaders=host, Signature=00\r\n{}",
        target(action)
    )
}

#[tokio::test]
async fn the_url_of_a_queue_works_from_any_region() {
    let node = Running::start().await;
    let creation = signed("ap-south-1", "CreateQueue");
    node.endpoint.post(&creation, r#"{"QueueName":"q"}"#).await;
    for region in ["us-east-1", "eu-west-1"] {
        let headers = signed(region, "SendMessage");
        let message = json!({"QueueUrl": "q", "MessageBody": region});
        node.endpoint.post(&headers, &message.to_string()).await;
    }
    let received = node.receive("q", json!({})).await;
    assert_eq!(bodies(&received), ["us-east-1", "eu-west-1"]);
    node.stop().await;
}

#[tokio::test]
async fn no_other_region_finds_a_queue_by_its_name() {
    let node = Running::start().await;
    let call = async |region: &str, action: &str, name: &str| {
        let params = json!({"QueueName": name, "QueueNamePrefix": name}).to_string();
        node.endpoint.post(&signed(region, action), &params).await
    };
    assert!(
        call("eu-west-1", "CreateQueue", "jobs")
            .await
            .contains("/jobs")
    );
    node.create("unsigned", json!({})).await;
    for (action, refusal) in [
        ("CreateQueue", "QueueAlreadyExists"),
        ("GetQueueUrl", "NonExistentQueue"),
        ("ListQueues", "200 OK"),
    ] {
        let foreign = call("us-east-1", action, "jobs").await;
        assert!(
            foreign.contains(refusal) && !foreign.contains("/jobs"),
            "{foreign}"
        );
        assert!(call("eu-west-1", action, "jobs").await.contains("/jobs"));
        assert!(
            call("us-east-1", action, "unsigned")
                .await
                .contains("/unsigned")
        );
    }
    node.ok("", "GetQueueUrl", json!({"QueueName": "jobs"}))
        .await;
    node.stop().await;
}

#[tokio::test]
async fn an_arn_with_another_region_names_no_queue() {
    let node = Running::start().await;
    let creation = signed("eu-west-1", "CreateQueue");
    node.endpoint.post(&creation, r#"{"QueueName":"q"}"#).await;
    let asking = json!({"AttributeNames": ["QueueArn"]});
    let attributes = node.ok("q", "GetQueueAttributes", asking).await;
    let own = "arn:aws:sqs:eu-west-1:123456789012:q";
    assert_eq!(attributes["Attributes"]["QueueArn"], own);
    let list = async |arn: &str| {
        let headers = signed("us-east-1", "ListMessageMoveTasks");
        let params = json!({"SourceArn": arn}).to_string();
        node.endpoint.post(&headers, &params).await
    };
    assert!(list(own).await.contains("200 OK"));
    let foreign = list(&own.replace("eu-west", "us-east")).await;
    assert!(
        foreign.contains("ResourceNotFoundException") && foreign.contains(own),
        "{foreign}"
    );
    node.stop().await;
}
