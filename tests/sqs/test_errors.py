"""Tests that botocore receives the error codes of SQS. The runner repeats this for each protocol."""

import uuid

import pytest

from test_client import attribute, bodies, create, fails, receive, sqs


def entries(ids):
    return [{"Id": name, "MessageBody": "text"} for name in ids]


def attributes(data_type, value):
    return {"name": {"DataType": data_type, "StringValue": value}}


@pytest.mark.parametrize(
    ("action", "parameters", "code"),
    [
        ("send_message", {"MessageBody": "x" * (2**20 + 1)}, "InvalidParameterValue"),
        ("send_message", {"MessageBody": "\x00"}, "InvalidMessageContents"),
        ("send_message", {"MessageBody": "x", "DelaySeconds": 901}, "InvalidParameterValue"),
        ("send_message", {"MessageBody": "x", "MessageAttributes": attributes("Date", "1")}, "InvalidParameterValue"),
        ("send_message_batch", {"Entries": []}, "EmptyBatchRequest"),
        ("send_message_batch", {"Entries": entries("aa")}, "BatchEntryIdsNotDistinct"),
        ("send_message_batch", {"Entries": entries("a.")}, "InvalidBatchEntryId"),
        ("send_message_batch", {"Entries": entries("abcdefghijk")}, "TooManyEntriesInBatchRequest"),
        ("receive_message", {"MaxNumberOfMessages": 11}, "InvalidParameterValue"),
        ("receive_message", {"WaitTimeSeconds": 21}, "InvalidParameterValue"),
        ("delete_message", {"ReceiptHandle": "unknown"}, "ReceiptHandleIsInvalid"),
        ("delete_message_batch", {"Entries": []}, "EmptyBatchRequest"),
        ("change_message_visibility", {"ReceiptHandle": "unknown", "VisibilityTimeout": 1}, "ReceiptHandleIsInvalid"),
        ("get_queue_attributes", {"AttributeNames": ["Colour"]}, "InvalidAttributeName"),
        ("set_queue_attributes", {"Attributes": {"VisibilityTimeout": "43201"}}, "InvalidAttributeValue"),
        ("remove_permission", {"Label": "unknown"}, "InvalidParameterValue"),
    ],
)
def test_an_invalid_request_is_refused_and_sends_nothing(action, parameters, code):
    url = create()
    with fails(code):
        getattr(sqs, action)(QueueUrl=url, **parameters)
    assert receive(url, WaitTimeSeconds=0) == []


@pytest.mark.parametrize("action", ["get_queue_attributes", "list_queue_tags", "receive_message", "purge_queue", "delete_queue"])
def test_an_unknown_queue_is_reported(action):
    url = create() + "-unknown"
    with fails("NonExistentQueue"):
        getattr(sqs, action)(QueueUrl=url)


def test_a_queue_is_created_again_only_with_the_same_attributes():
    name = uuid.uuid4().hex
    url = sqs.create_queue(QueueName=name, Attributes={"DelaySeconds": "1"})["QueueUrl"]
    assert sqs.create_queue(QueueName=name, Attributes={"DelaySeconds": "1"})["QueueUrl"] == url
    with fails("QueueAlreadyExists"):
        sqs.create_queue(QueueName=name, Attributes={"DelaySeconds": "2"})
    assert attribute(url, "DelaySeconds") == "1"


def test_a_fifo_queue_needs_its_suffix_a_group_and_a_deduplication_id():
    with fails("InvalidParameterValue"):
        create(FifoQueue="true")
    url = create(".fifo", FifoQueue="true")
    with fails("MissingParameter"):
        sqs.send_message(QueueUrl=url, MessageBody="x", MessageDeduplicationId="1")
    with fails("InvalidParameterValue"):
        sqs.send_message(QueueUrl=url, MessageBody="x", MessageGroupId="a")


def test_an_invalid_entry_does_not_fail_its_batch():
    url = create()
    batch = [{"Id": "good", "MessageBody": "good"}, {"Id": "bad", "MessageBody": "bad", "DelaySeconds": 901}]
    response = sqs.send_message_batch(QueueUrl=url, Entries=batch)
    assert [it["Id"] for it in response["Successful"]] == ["good"]
    assert [(it["Id"], it["Code"], it["SenderFault"]) for it in response["Failed"]] == [("bad", "InvalidParameterValue", True)]
    assert bodies(receive(url)) == ["good"]
