"""A delay queue hands over all of its dead letters, in order."""

import pytest

from client import bodies


def delay_queue(client, exchange, **arguments):
    """Returns an exchange whose messages wait in a queue, and that queue."""
    entry, queue = client.exchange("fanout"), client.queue(dead_letter_exchange=exchange, **arguments)
    client.channel.queue_bind(queue, entry)
    return entry, queue


def commit(client, entry, keys):
    client.channel.tx_select()
    for number, key in enumerate(keys):
        client.publish(key, number, exchange=entry)
    client.channel.tx_commit()


def two_targets(client):
    """Returns an exchange, and the deliveries of the queues for the keys "a" and "b". "ab" reaches both."""
    exchange, inboxes = client.exchange(), {}
    for name in "ab":
        queue = client.queue()
        for key in name, "ab":
            client.channel.queue_bind(queue, exchange, key)
        inboxes[name] = client.consume(queue, auto_ack=True)
    return exchange, inboxes


def assert_arrived(client, inboxes, keys):
    for name, inbox in inboxes.items():
        expected = [str(number) for number, key in enumerate(keys) if name in key]
        assert bodies(client.receive_only(inbox, len(expected))) == expected


def test_mixed_dead_letters_keep_their_order_in_each_target(client, connect):
    exchange, inboxes = two_targets(client)
    entry, _ = delay_queue(client, exchange, message_ttl=100)
    keys = (["a", "b"] * 20 + ["ab"]) * 10
    commit(connect(), entry, keys)
    assert_arrived(client, inboxes, keys)


@pytest.mark.quipu
def test_a_deleted_queue_forwards_its_expired_messages_first(client, connect):
    exchange, inboxes = two_targets(client)
    entry, queue = delay_queue(client, exchange, message_ttl=0)
    keys = ["a", "ab"] * 100
    commit(connect(), entry, keys)
    client.channel.queue_delete(queue)
    assert_arrived(client, inboxes, keys)


@pytest.mark.quipu
def test_a_deleted_queue_forwards_expired_messages_behind_one_that_lives_on(client, connect):
    exchange, inboxes = two_targets(client)
    entry, queue = delay_queue(client, exchange)
    publisher = connect()
    publisher.channel.tx_select()
    publisher.publish("a", "dropped", exchange=entry, expiration="600000")
    publisher.publish("ab", *range(50), exchange=entry, expiration="0")
    publisher.channel.tx_commit()
    client.channel.queue_delete(queue)
    assert_arrived(client, inboxes, ["ab"] * 50)


def test_a_waiting_consumer_gets_each_message_without_time_to_live(each, connect):
    queue, publisher = each.queue(message_ttl=0), connect()
    inbox = each.consume(queue, auto_ack=True)
    each.wait(lambda: publisher.publish(queue, "first") or inbox, "the consumer does not wait")
    # The sync and the delivery of these take longer than the shortest time to live.
    publisher.publish(queue, *["x" * 100_000] * 200, "last")
    each.wait(lambda: inbox[-1].body == b"last", "the last message has expired")
    assert bodies(inbox).count("x" * 100_000) == 200
