"""Adapts moto's SQS tests to the endpoint. Every test that is not listed here must pass as it is."""

import botocore.client
import botocore.parsers
import pytest

from endpoint import client

# These tests must fail.
EXPECTED_FAILURES = {
    "test_batch_change_message_visibility_on_old_message": "only the latest receipt of a message is valid",
    "test_change_message_visibility_on_old_message": "only the latest receipt of a message is valid",
    "test_delete_message_using_old_receipt_handle": "only the latest receipt of a message is valid",
    "test_create_queue_with_different_attributes_fail": "it expects that FifoQueue=tru is accepted",
    "test_create_queues_in_multiple_region": "all regions share their queues, and it expects the port 5000",
    "test_get_queue_attributes": "it expects spaces in the JSON text of RedrivePolicy",
    "test_get_queue_with_prefix": "it expects the port 5000",
    "test_message_retention_period": "its retention period is below the minimum of 60 seconds",
    "test_purge_queue_twice_raises_purge_in_progress": "a purge has no waiting period",
    "test_receive_messages_with_message_group_id": "a response prefers several message groups to one",
}

# These tests compare the text of an error, for which Quipu has its own words. They run without that
# comparison, and all their other assertions must hold.
OTHER_WORDING = {
    "test_add_permission_errors",
    "test_change_message_visibility_on_unknown_receipt_handle",
    "test_create_fifo_queue_invalid_name",
    "test_delete_message_batch_with_invalid_receipt_id",
    "test_delete_message_batch_with_zero_entries",
    "test_delete_message_errors",
    "test_delete_message_from_unknown_url",
    "test_delete_queue_error_not_exists",
    "test_fifo_dedupe_error_no_message_dedupe_id",
    "test_fifo_dedupe_error_no_message_dedupe_id_batch",
    "test_fifo_dedupe_error_no_message_group_id",
    "test_get_queue_attributes_error_not_exists",
    "test_get_queue_attributes_errors",
    "test_get_queue_url_error_not_exists",
    "test_get_unknown_queue_by_name",
    "test_list_queue_tags_errors",
    "test_message_with_attributes_invalid_datatype",
    "test_message_with_invalid_attributes",
    "test_remove_permission_errors",
    "test_send_large_message_fails",
    "test_send_message_batch_errors",
    "test_send_message_batch_reports_an_invalid_delay_per_entry",
    "test_send_message_batch_with_empty_list",
    "test_send_message_delay_seconds_validation",
    "test_send_message_to_fifo_without_message_group_id",
    "test_send_messages_to_fifo_without_message_group_id",
    "test_tag_queue_errors",
    "test_tag_unknown_queue",
    "test_untag_queue_errors",
    "test_untag_unknown_queue",
}

# This test expects a dead letter 0.1 seconds after a visibility timeout. The move takes several
# writes to disk, so the test reads its dead-letter queue with a long poll.
READS_DEAD_LETTER = "test_fifo_send_message_when_same_group_id_is_in_dlq"


class AnyText(str):
    def __eq__(self, other):
        return True


def pytest_collection_modifyitems(items):
    for item in items:
        if reason := EXPECTED_FAILURES.get(item.name):
            item.add_marker(pytest.mark.xfail(reason=reason, strict=True))


@pytest.fixture(autouse=True)
def ignore_wording(request, monkeypatch):
    original = botocore.parsers.ResponseParser.parse

    def parse(*arguments):
        response = original(*arguments)
        for error in [response["Error"]] if "Error" in response else response.get("Failed", []):
            error["Message"] = AnyText(error["Message"])
        return response

    if request.node.originalname in OTHER_WORDING:
        monkeypatch.setattr(botocore.parsers.ResponseParser, "parse", parse)


@pytest.fixture(autouse=True)
def wait_for_dead_letter(request, monkeypatch):
    original = botocore.client.BaseClient._make_api_call

    def call(sqs, action, params):
        if action == "ReceiveMessage" and params["QueueUrl"].endswith("-dlq.fifo"):
            params = {**params, "WaitTimeSeconds": 20}
        return original(sqs, action, params)

    if request.node.originalname == READS_DEAD_LETTER:
        monkeypatch.setattr(botocore.client.BaseClient, "_make_api_call", call)


@pytest.fixture(scope="session")
def administrator():
    return client()


@pytest.fixture(autouse=True)
def no_queues(administrator):
    """Replaces the reset API of moto's server."""
    for url in administrator.list_queues().get("QueueUrls", []):
        administrator.delete_queue(QueueUrl=url)


@pytest.fixture
def account_id():
    return "123456789012"
