"""Tests all actions with botocore. The runner repeats these tests for each protocol."""

import concurrent.futures
import contextlib
import json
import os
import subprocess
import time
import uuid

import botocore
import botocore.exceptions
import pytest

from endpoint import client, wait_for

sqs = client()


def create(suffix="", **attributes):
    attributes = {"VisibilityTimeout": "600", **attributes}
    return sqs.create_queue(QueueName=uuid.uuid4().hex + suffix, Attributes=attributes)["QueueUrl"]


def attribute(url, name):
    return sqs.get_queue_attributes(QueueUrl=url, AttributeNames=[name]).get("Attributes", {}).get(name)


def receive(url, **options):
    defaults = dict(MaxNumberOfMessages=10, WaitTimeSeconds=20, AttributeNames=["All"], MessageAttributeNames=["All"])
    return sqs.receive_message(QueueUrl=url, **{**defaults, **options}).get("Messages", [])


def bodies(messages):
    return [message["Body"] for message in messages]


def receipts(messages, **fields):
    return [{"Id": it["MessageId"], "ReceiptHandle": it["ReceiptHandle"], **fields} for it in messages]


def quipu(*arguments, **options):
    return subprocess.check_output([os.environ["QUIPU"], *arguments], **options)


@contextlib.contextmanager
def fails(code):
    with pytest.raises(botocore.exceptions.ClientError) as raised:
        yield
    assert raised.value.response["Error"]["Code"].removeprefix("AWS.SimpleQueueService.") == code


def test_the_client_uses_the_intended_protocol():
    assert sqs.meta.service_model.protocol == os.environ["PROTOCOL"]


def test_a_message_keeps_its_body_and_attributes():
    url, body = create(), ' <a b="1+1">&amp;%41\r\n\t]]> ñ 🧶 '
    attributes = {
        "text": {"DataType": "String", "StringValue": body},
        "a.number": {"DataType": "Number.int", "StringValue": "7"},
        "Tags": {"DataType": "Binary", "BinaryValue": b"\x00\xff"},
    }
    sent = sqs.send_message(QueueUrl=url, MessageBody=body, MessageAttributes=attributes)
    [message] = receive(url)
    assert (message["MessageId"], message["Body"], message["MessageAttributes"]) == (sent["MessageId"], body, attributes)
    sqs.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])
    assert attribute(url, "ApproximateNumberOfMessagesNotVisible") == "0"


def test_the_largest_message_fits():
    url, body = create(), "ñ" * (1 << 19)
    sqs.send_message(QueueUrl=url, MessageBody=body)
    assert bodies(receive(url)) == [body]
    with fails("InvalidParameterValue"):
        sqs.send_message(QueueUrl=url, MessageBody=body + "!")


def test_a_long_poll_gets_a_delayed_message_when_it_is_due():
    url = create()
    with concurrent.futures.ThreadPoolExecutor() as pool:
        poll, started = pool.submit(receive, url), time.time()
        sqs.send_message(QueueUrl=url, MessageBody="later", DelaySeconds=1)
        assert bodies(poll.result()) == ["later"]
        assert time.time() - started >= 0.999


def test_an_older_receipt_deletes_a_message_but_does_not_change_its_visibility():
    url = create()
    sqs.send_message(QueueUrl=url, MessageBody="again")
    [first] = receive(url, VisibilityTimeout=0)
    receive(url)
    sqs.change_message_visibility(QueueUrl=url, ReceiptHandle=first["ReceiptHandle"], VisibilityTimeout=0)
    assert attribute(url, "ApproximateNumberOfMessagesNotVisible") == "1"
    sqs.delete_message(QueueUrl=url, ReceiptHandle=first["ReceiptHandle"])
    assert attribute(url, "ApproximateNumberOfMessagesNotVisible") == "0"
    assert receive(url, WaitTimeSeconds=0) == []


def redrive_policy(dead):
    return json.dumps({"deadLetterTargetArn": attribute(dead, "QueueArn"), "maxReceiveCount": 1})


def test_a_message_can_be_deleted_after_its_last_timeout():
    dead = create()
    url = create(RedrivePolicy=redrive_policy(dead))
    for body in ["slow", "poison"]:
        sqs.send_message(QueueUrl=url, MessageBody=body)
    slow, _ = receive(url, VisibilityTimeout=1)
    wait_for(lambda: attribute(url, "ApproximateNumberOfMessages") == "2", "the end of the timeouts")
    sqs.delete_message(QueueUrl=url, ReceiptHandle=slow["ReceiptHandle"])
    assert receive(url, WaitTimeSeconds=0) == []
    assert bodies(receive(dead)) == ["poison"]


def test_a_dead_letter_waits_until_its_deleted_queue_is_created_again():
    dead = create()
    url = create(RedrivePolicy=redrive_policy(dead))
    sqs.delete_queue(QueueUrl=dead)
    sqs.send_message(QueueUrl=url, MessageBody="poison")
    receive(url, VisibilityTimeout=0)
    assert receive(url, WaitTimeSeconds=2) == []
    sqs.create_queue(QueueName=dead.rsplit("/", 1)[1], Attributes={"MessageRetentionPeriod": "1209600"})
    assert bodies(receive(dead)) == ["poison"]


def test_only_the_latest_receipt_settles_a_message_of_a_fifo_queue():
    url = create(".fifo", VisibilityTimeout="0", FifoQueue="true", ContentBasedDeduplication="true")
    sqs.send_message(QueueUrl=url, MessageBody="again", MessageGroupId="a")
    [first] = receive(url)
    [second] = receive(url, WaitTimeSeconds=0, VisibilityTimeout=600)
    sqs.change_message_visibility(QueueUrl=url, ReceiptHandle=second["ReceiptHandle"], VisibilityTimeout=1)
    [third] = receive(url, VisibilityTimeout=600)
    assert third["Attributes"]["ApproximateReceiveCount"] == "3"
    with fails("MessageNotInflight"):
        sqs.change_message_visibility(QueueUrl=url, ReceiptHandle=first["ReceiptHandle"], VisibilityTimeout=0)
    result = sqs.delete_message_batch(QueueUrl=url, Entries=receipts([second]))
    assert [entry["Code"] for entry in result["Failed"]] == ["ReceiptHandleIsInvalid"]
    assert attribute(url, "ApproximateNumberOfMessagesNotVisible") == "1"


def test_a_fifo_queue_orders_each_group_and_skips_duplicates():
    url = create(".fifo", FifoQueue="true", ContentBasedDeduplication="true")
    entries = [{"Id": body, "MessageBody": body, "MessageGroupId": "a"} for body in "0123456789"]
    for _ in range(2):
        assert len(sqs.send_message_batch(QueueUrl=url, Entries=entries)["Successful"]) == 10
    first = receive(url, MaxNumberOfMessages=3)
    assert bodies(first) == list("012")
    sqs.send_message(QueueUrl=url, MessageBody="other", MessageGroupId="b")
    assert bodies(receive(url)) == ["other"]
    sqs.delete_message_batch(QueueUrl=url, Entries=receipts(first))
    assert bodies(receive(url)) == list("3456789")


def wait_for_task(arn, status):
    def tasks():
        return [it for it in sqs.list_message_move_tasks(SourceArn=arn)["Results"] if it["Status"] == status]

    return wait_for(tasks, f"no task is {status}")[0]


@pytest.mark.parametrize("suffix", ["", ".fifo"])
def test_a_dead_letter_moves_back_to_its_queue(suffix):
    kind = {"FifoQueue": "true", "ContentBasedDeduplication": "true"} if suffix else {}
    dead = create(suffix, **kind)
    arn = attribute(dead, "QueueArn")
    url = create(suffix, RedrivePolicy=json.dumps({"deadLetterTargetArn": arn, "maxReceiveCount": 2}), **kind)
    assert sqs.list_dead_letter_source_queues(QueueUrl=dead)["queueUrls"] == [url]
    sent = sqs.send_message(QueueUrl=url, MessageBody="poison", MessageGroupId="a")
    for _ in range(2):
        sqs.change_message_visibility_batch(QueueUrl=url, Entries=receipts(receive(url), VisibilityTimeout=0))
    assert receive(url, WaitTimeSeconds=0) == []
    [letter] = receive(dead, VisibilityTimeout=0)
    assert letter["MessageId"] == sent["MessageId"]
    sqs.start_message_move_task(SourceArn=arn)
    assert wait_for_task(arn, "COMPLETED")["ApproximateNumberOfMessagesMoved"] == 1
    [again] = receive(url)
    assert again["Body"] == "poison" and again["MessageId"] != sent["MessageId"]
    assert receive(dead, WaitTimeSeconds=0) == []


def test_failed_and_cancelled_moves_lose_nothing():
    source, target = create(), create()
    arn = attribute(source, "QueueArn")
    with fails("InvalidParameterValue"):
        sqs.start_message_move_task(SourceArn=arn)
    create(RedrivePolicy=json.dumps({"deadLetterTargetArn": arn, "maxReceiveCount": 1}))
    for _ in range(10):
        sqs.send_message_batch(QueueUrl=source, Entries=[{"Id": it, "MessageBody": it} for it in "0123456789"])
    sqs.start_message_move_task(SourceArn=arn)
    assert "not a dead letter" in wait_for_task(arn, "FAILED")["FailureReason"]
    request = dict(SourceArn=arn, DestinationArn=attribute(target, "QueueArn"), MaxNumberOfMessagesPerSecond=1)
    handle = sqs.start_message_move_task(**request)["TaskHandle"]
    with fails("UnsupportedOperation"):
        sqs.start_message_move_task(**request)
    sqs.cancel_message_move_task(TaskHandle=handle)
    moved = wait_for_task(arn, "CANCELLED")["ApproximateNumberOfMessagesMoved"]
    assert [int(attribute(it, "ApproximateNumberOfMessages")) for it in (source, target)] == [100 - moved, moved]


def test_permissions_are_stored():
    url = create()
    sqs.add_permission(QueueUrl=url, Label="send", AWSAccountIds=["1"], Actions=["SendMessage"])
    assert json.loads(attribute(url, "Policy"))["Statement"][0]["Action"] == "SQS:SendMessage"
    sqs.remove_permission(QueueUrl=url, Label="send")
    assert attribute(url, "Policy") is None


def test_queues_are_listed_in_pages():
    urls = [sqs.create_queue(QueueName=f"page-{number}")["QueueUrl"] for number in range(3)]
    pages = sqs.get_paginator("list_queues").paginate(QueueNamePrefix="page-", MaxResults=2)
    assert [page["QueueUrls"] for page in pages] == [urls[:2], urls[2:]]


@pytest.mark.parametrize("deleted", ["queue", "topic"])
def test_a_new_queue_inherits_nothing_from_a_deleted_one(deleted):
    url = sqs.create_queue(QueueName=deleted, tags={"a": "1", "b": ""})["QueueUrl"]
    sqs.tag_queue(QueueUrl=url, Tags={"c": "3"})
    sqs.untag_queue(QueueUrl=url, TagKeys=["a"])
    assert sqs.list_queue_tags(QueueUrl=url)["Tags"] == {"b": "", "c": "3"}
    sqs.send_message(QueueUrl=url, MessageBody="old")
    sqs.set_queue_attributes(QueueUrl=url, Attributes={"DelaySeconds": "5"})
    if deleted == "queue":
        sqs.delete_queue(QueueUrl=url)
    else:
        quipu("topic", "delete", deleted, "--yes")
    with pytest.raises(sqs.exceptions.QueueDoesNotExist):
        sqs.get_queue_url(QueueName=deleted)
    sqs.create_queue(QueueName=deleted)
    assert "Tags" not in sqs.list_queue_tags(QueueUrl=url)
    assert attribute(url, "DelaySeconds") == attribute(url, "ApproximateNumberOfMessages") == "0"


def test_a_native_queue_is_usable_and_keeps_its_topic():
    quipu("queue", "create", "native", "--partitions", "3")
    quipu("queue", "send", "native", "--header", "from=cli", input=b"\x00\xff\n")
    url = sqs.get_queue_url(QueueName="native")["QueueUrl"]
    [message] = receive(url)
    attributes = {name: value["StringValue"] for name, value in message["MessageAttributes"].items()}
    assert (message["Body"], attributes) == ("AP8=", {"from": "cli", "quipu-encoding": "base64"})
    with fails("InvalidAttributeValue"):
        sqs.set_queue_attributes(QueueUrl=url, Attributes={"MessageRetentionPeriod": "60"})
    sqs.send_message(QueueUrl=url, MessageBody="from sqs")
    sqs.purge_queue(QueueUrl=url)
    assert receive(url, WaitTimeSeconds=0) == []
    sqs.delete_queue(QueueUrl=url)
    sqs.create_queue(QueueName="native")
    sqs.delete_queue(QueueUrl=url)
    assert b"from sqs" in quipu("consume", "native")


def test_an_attribute_sets_the_priority():
    url = create()
    for priority in "09":
        attributes = {"quipu-priority": {"DataType": "Number", "StringValue": priority}}
        sqs.send_message(QueueUrl=url, MessageBody=priority, MessageAttributes=attributes)
    assert bodies(receive(url, MaxNumberOfMessages=1)) == ["9"]


def test_wrong_signatures_are_rejected():
    def tamper(request, **_):
        body = request.body.encode() if isinstance(request.body, str) else request.body
        request.body = body.replace(b"signed", b"forged")

    tampering = client()
    tampering.meta.events.register("before-send", tamper)
    for sender, code in [
        (tampering, "SignatureDoesNotMatch"),
        (client(secret="wrong"), "SignatureDoesNotMatch"),
        (client(key_id="stranger"), "InvalidClientTokenId"),
        (client(signature_version=botocore.UNSIGNED), "MissingAuthenticationToken"),
    ]:
        with fails(code):
            sender.create_queue(QueueName="signed")


def test_quipu_dlq_and_sqs_see_what_the_other_has_handled():
    dead = create()
    url = create(RedrivePolicy=json.dumps({"deadLetterTargetArn": attribute(dead, "QueueArn"), "maxReceiveCount": 1}))
    name = url.rsplit("/")[-1]
    for body in "deleted", "discarded", "returned":
        sqs.send_message(QueueUrl=url, MessageBody=body)
        sqs.change_message_visibility_batch(QueueUrl=url, Entries=receipts(receive(url), VisibilityTimeout=0))
    assert receive(url, WaitTimeSeconds=0) == []
    wait_for(lambda: attribute(dead, "ApproximateNumberOfMessages") == "3", "the dead letters")
    sqs.delete_message_batch(QueueUrl=dead, Entries=receipts(receive(dead, MaxNumberOfMessages=1)))
    assert [json.loads(it)["value"] for it in quipu("dlq", "list", name, "--json").splitlines()] == ["discarded", "returned"]
    assert quipu("dlq", "discard", name, "--to=2", "--yes") == b"discarded: 1\n"
    assert quipu("dlq", "redrive", name) == b"sent back: 1\n"
    assert bodies(receive(url)) == ["returned"]
    assert attribute(dead, "ApproximateNumberOfMessages") == "0"
