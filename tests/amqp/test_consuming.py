"""Consumers, prefetch and acknowledgements."""

import pytest

import raw
from client import bodies, unique

REPLY_TO = "amq.rabbitmq.reply-to"


def test_deliveries_have_ascending_tags(each):
    queue = each.filled(5)
    inbox = each.receive(each.consume(queue, consumer_tag="mine"), 5)
    assert bodies(inbox) == list("01234")
    assert [vars(message.method) for message in inbox] == [
        {"consumer_tag": "mine", "delivery_tag": tag, "redelivered": False, "exchange": "", "routing_key": queue} for tag in range(1, 6)
    ]
    assert (each.status(queue).message_count, each.status(queue).consumer_count) == (0, 1)


def test_get_finds_the_channels_own_messages_and_counts_the_rest(each):
    queue = each.queue()
    assert each.try_get(queue) is None
    each.publish(queue, "a", "b", "c")
    messages = [each.try_get(queue) for _ in range(3)]
    assert [(message.body, message.method.message_count) for message in messages] == [(b"a", 2), (b"b", 1), (b"c", 0)]
    assert each.try_get(queue) is None


def test_prefetch_limits_each_consumer(each):
    queue = each.filled(10)
    each.channel.basic_qos(prefetch_count=2)
    first = each.receive(each.consume(queue), 2)
    second = each.receive_only(each.consume(queue), 2)
    assert (bodies(first), bodies(second)) == (["0", "1"], ["2", "3"])
    each.channel.basic_ack(first[1].method.delivery_tag, multiple=True)
    assert bodies(each.receive_only(first, 4)) == ["0", "1", "4", "5"]
    assert len(second) == 2 and each.status(queue).message_count == 4


def test_global_prefetch_limits_the_channel(each):
    queues = [each.filled(2), each.filled(5)]
    each.channel.basic_qos(prefetch_count=3, global_qos=True)
    first = each.receive(each.consume(queues[0]), 2)
    second = each.receive_only(each.consume(queues[1]), 1)
    each.channel.basic_ack(first[0].method.delivery_tag)
    each.receive_only(second, 2)
    each.channel.basic_qos(prefetch_count=5, global_qos=True)
    each.receive_only(second, 4)


def test_prefetch_does_not_limit_get_and_auto_ack(each):
    queue = each.filled(6)
    each.channel.basic_qos(prefetch_count=1)
    assert all(each.try_get(queue, auto_ack=False) for _ in range(2))
    each.receive(each.consume(queue, auto_ack=True), 4)
    each.channel.close()
    each.channel = each.connection.channel()
    each.wait_for_count(queue, 2)
    assert each.drain(queue) == ["0", "1"]


def test_waiting_consumers_share_the_messages(each):
    queue = each.queue()
    inboxes = [each.consume(queue, each.connection.channel()) for _ in range(3)]
    each.channel.confirm_delivery()
    each.publish(queue, *range(30))
    each.wait(lambda: sum(map(len, inboxes)) == 30, "messages are missing")
    assert sorted(int(body) for inbox in inboxes for body in bodies(inbox)) == list(range(30))
    assert min(map(len, inboxes)) >= 5, list(map(len, inboxes))


@pytest.mark.parametrize("how", ["nack", "reject", "recover", "close"])
def test_a_requeued_message_keeps_its_place(each, how):
    queue = each.filled(2)
    tag = each.get(queue, auto_ack=False).method.delivery_tag
    if how == "close":
        each.channel.close()
        each.channel = each.connection.channel()
    elif how == "recover":
        each.channel.basic_recover(requeue=True)
    else:
        getattr(each.channel, f"basic_{how}")(tag, requeue=True)
    each.wait_for_count(queue, 2)
    messages = [each.get(queue), each.get(queue)]
    assert [(message.body, message.method.redelivered) for message in messages] == [(b"0", True), (b"1", False)]


def test_multiple_settles_all_earlier_tags(each):
    queue = each.filled(6)
    inbox = each.receive(each.consume(queue), 6)
    each.channel.basic_ack(2, multiple=True)
    each.channel.basic_reject(3, requeue=False)
    each.channel.basic_nack(5, multiple=True, requeue=True)
    assert bodies(each.receive_only(inbox, 8)[6:]) == ["3", "4"]
    # Tag 0 means all open deliveries.
    each.channel.basic_ack(0, multiple=True)
    each.channel.close()
    each.channel = each.connection.channel()
    assert each.drain(queue) == []


def test_deliveries_stay_open_after_a_cancel(each):
    queue = each.filled(2)
    inbox = each.receive(each.consume(queue), 2)
    each.channel.basic_cancel(inbox.tag)
    each.publish(queue, "later")
    assert each.status(queue).consumer_count == 0
    assert each.drain(queue) == ["later"]
    each.channel.basic_ack(1)
    each.channel.close()
    each.channel = each.connection.channel()
    each.wait_for_count(queue, 1)
    assert each.drain(queue) == ["1"]


def test_a_broken_connection_returns_its_messages(client, wire):
    queue = client.filled(1)
    wire.open().send(raw.consume(queue))
    wire.expect(raw.CONSUME_OK)
    wire.expect(raw.DELIVER)
    wire.close()
    assert client.get(queue).method.redelivered
    client.wait(lambda: client.status(queue).consumer_count == 0, "the consumer remains")


def test_unknown_delivery_tags_close_the_channel(each):
    queue = each.filled(3)
    for settle in ["basic_ack", "basic_nack", "basic_reject"]:
        with each.refused(406, "PRECONDITION_FAILED - unknown delivery tag 7"):
            getattr(each.channel, settle)(7)
    with each.refused(406, "unknown delivery tag 1"):
        each.channel.basic_ack(each.get(queue).method.delivery_tag)
    with each.refused(406, "unknown delivery tag 1"):
        each.get(queue, auto_ack=False)
        each.get(queue, auto_ack=False)
        each.channel.basic_ack(1)
        each.channel.basic_ack(1)
    assert each.get(queue).body == b"2"


def test_the_deletion_of_a_queue_cancels_its_consumers(each):
    queue, cancelled = each.filled(1), []
    each.channel.add_on_cancel_callback(cancelled.append)
    inbox = each.receive(each.consume(queue), 1)
    each.connection.channel().queue_delete(queue)
    assert each.wait(lambda: cancelled, "the consumer is not cancelled")[0].method.consumer_tag == inbox.tag
    each.channel.basic_ack(1)
    each.sync()


def test_an_exclusive_consumer_is_the_only_one(each):
    queue, other = each.queue(), each.connection.channel()
    tag = each.consume(queue, other, exclusive=True).tag
    with each.refused(403, "in exclusive use"):
        each.consume(queue)
    other.basic_cancel(tag)
    each.consume(queue, other)
    with each.refused(403, "in exclusive use"):
        each.consume(queue, exclusive=True)


def test_a_single_active_consumer_has_a_successor(each):
    queue, channels = each.queue(single_active_consumer=True), [each.connection.channel() for _ in range(2)]
    first, second = (each.consume(queue, channel) for channel in channels)
    each.publish(queue, *range(6))
    each.receive_only(first, 6)
    assert second == []
    channels[0].basic_ack(3, multiple=True)
    channels[0].close()
    each.publish(queue, 6)
    assert bodies(each.receive(second, 4)) == list("3456")


def test_a_single_active_consumer_of_a_quorum_queue_gives_way_to_a_higher_priority(client):
    queue = client.queue(queue_type="quorum", single_active_consumer=True)
    channels = [client.connection.channel() for _ in range(3)]
    first = client.consume(queue, channels[0])
    client.publish(queue, 0, 1)
    client.receive(first, 2)
    middle = client.consume(queue, channels[1], arguments={"x-priority": 1})
    highest = client.consume(queue, channels[2], arguments={"x-priority": 5})
    client.publish(queue, 2, 3)
    client.receive_only(highest, 0)
    channels[0].basic_ack(2, multiple=True)
    assert bodies(client.receive(highest, 2)) == list("23")
    channels[2].close()
    assert bodies(client.receive(middle, 2)) == list("23")
    channels[1].close()
    assert bodies(client.receive(first, 4)) == list("0123")


def test_higher_priorities_are_delivered_first(each):
    queue = each.queue(max_priority=5)
    priorities = [None, 1, 5, 3, 0, 9, 3, 1] * 3
    for number, priority in enumerate(priorities):
        each.publish(queue, number, priority=priority)
    each.wait_for_count(queue, len(priorities))
    expected = sorted(range(len(priorities)), key=lambda number: -min(priorities[number] or 0, 5))
    assert bodies(each.receive(each.consume(queue), len(priorities))) == list(map(str, expected))


def test_rivals_with_a_prefetch_of_one_share_a_backlog_by_priority(client):
    queue, count, inboxes = client.queue(max_priority=9), 600, [[] for _ in range(20)]
    for number in range(count):
        client.publish(queue, number, priority=number % 10)
    client.wait_for_count(queue, count)
    client.channel.basic_qos(prefetch_count=1)
    for inbox in inboxes:

        def work(channel, method, _properties, body, inbox=inbox):
            inbox.append(int(body))
            channel.basic_ack(method.delivery_tag)

        client.channel.basic_consume(queue, work)
    client.wait(lambda: sum(map(len, inboxes)) >= count, "messages are missing", seconds=120)
    assert sorted(number for inbox in inboxes for number in inbox) == list(range(count))
    for inbox in inboxes:
        assert inbox == sorted(inbox, key=lambda number: (-(number % 10), number))


def test_a_queue_without_priorities_ignores_them(each):
    queue = each.queue()
    for priority in (1, 9, 5):
        each.publish(queue, priority, priority=priority)
    assert each.drain(queue) == ["1", "9", "5"]


def test_direct_reply_to(client, connect):
    server = connect()
    requests = server.queue()
    replies = client.consume(REPLY_TO, auto_ack=True)
    client.publish(requests, "question", reply_to=REPLY_TO)
    address = server.get(requests).properties.reply_to
    assert address.startswith(f"{REPLY_TO}.")
    assert server.status(address).consumer_count == 1
    server.channel.confirm_delivery()
    server.publish(address, "answer", correlation_id="7")
    [reply] = client.receive(replies, 1)
    assert (reply.body, reply.properties.correlation_id, reply.method.routing_key) == (b"answer", "7", address)
    client.connection.close()
    server.publish(address, "too late")


def test_direct_reply_to_needs_one_consumer_with_auto_ack(client):
    with client.refused(406):
        client.publish(unique("requests"), "question", reply_to=REPLY_TO)
    with client.refused(406):
        client.consume(REPLY_TO)
    client.consume(REPLY_TO, auto_ack=True)
    with client.refused(406):
        client.consume(REPLY_TO, auto_ack=True)


def test_unsupported_options_close_the_connection(connect):
    with (client := connect()).disconnected(540):
        client.channel.basic_qos(prefetch_size=1000)
    with (client := connect()).disconnected(540):
        client.channel.basic_recover(requeue=False)


def test_headers_beyond_the_frame_size_of_a_consumer_arrive(client, connect):
    queue, headers = client.queue(), {"trace": "x" * 20_000}
    client.publish(queue, "job", headers=headers)
    assert connect(frame_max=8192).get(queue).properties.headers["trace"] == headers["trace"]


def test_recover_spares_what_the_open_transaction_has_acknowledged(each):
    queue = each.filled(2)
    each.channel.tx_select()
    first, _ = (each.get(queue, auto_ack=False) for _ in range(2))
    each.channel.basic_ack(first.method.delivery_tag)
    each.channel.basic_recover(requeue=True)
    each.channel.tx_commit()
    assert each.drain(queue) == ["1"]


@pytest.mark.parametrize("highest", [10, 255])
def test_distinct_priorities_stay_distinct(each, highest):
    queue, priorities = each.queue(max_priority=highest), [1, 2, highest - 1, highest]
    for priority in priorities:
        each.publish(queue, priority, priority=priority)
    each.wait_for_count(queue, 4)
    assert each.drain(queue) == [str(it) for it in reversed(priorities)]


@pytest.mark.quipu
def test_a_consumer_timeout_closes_the_channel_and_returns_the_message(client):
    queue = client.filled(1, consumer_timeout=100, queue_type="quorum")
    with client.refused(406, "timed out"):
        client.get(queue, auto_ack=False)
        client.wait(lambda: False, "the channel stays open")
    assert client.get(queue).properties.headers["x-delivery-count"] == 1


@pytest.mark.quipu
def test_the_timeout_of_a_consumer_replaces_that_of_its_queue(client):
    queue = client.filled(1, consumer_timeout=3_600_000)
    with client.refused(406, "timed out"):
        client.consume(queue, arguments={"x-consumer-timeout": 100})
        client.wait(lambda: False, "the channel stays open")
    assert client.get(queue).method.redelivered


def test_normal_messages_of_a_quorum_queue_do_not_starve(client):
    queue = client.queue(queue_type="quorum")
    client.publish(queue, "normal")
    client.publish(queue, *["high"] * 20, priority=9)
    client.wait_for_count(queue, 21)
    assert 0 < client.drain(queue).index("normal") < 10


def test_last_attempts_keep_their_place_at_a_single_active_consumer(client):
    queue = client.filled(10, queue_type="quorum", single_active_consumer=True, delivery_limit=3)
    client.channel.basic_qos(prefetch_count=5)
    for _ in range(3):
        inbox = client.receive(client.consume(queue), 5)
        client.channel.basic_cancel(inbox.tag)
        client.channel.basic_nack(inbox[-1].method.delivery_tag, multiple=True)
        client.wait_for_count(queue, 10)
    assert bodies(client.receive(client.consume(queue), 5)) == list("01234")


def test_idle_consumers_share_a_burst(client):
    queue = client.queue()
    inboxes = [client.consume(queue, client.connection.channel()) for _ in range(4)]
    client.quiet()
    client.publish(queue, *range(40))
    client.wait(lambda: sum(map(len, inboxes)) == 40, "messages are missing")
    assert all(6 <= len(inbox) <= 14 for inbox in inboxes), [len(inbox) for inbox in inboxes]
