"""The exchange of RabbitMQ's plugin for delayed messages."""

import decimal
import json
import os
import subprocess
import time

import pytest
from client import TIMEOUT, bodies, unique

pytestmark = pytest.mark.quipu


def delayed(client, kind="direct", name=None, **options):
    name = name or unique("later")
    arguments = {"x-delayed-type": kind}
    client.channel.exchange_declare(name, "x-delayed-message", arguments=arguments, **options)
    return name


def test_a_delayed_exchange_holds_back_messages(each):
    exchange, queue = delayed(each, "topic"), each.queue()
    each.channel.queue_bind(queue, exchange, "a.*")
    inbox, started = each.consume(queue), time.monotonic()
    each.publish("a.b", "late", exchange=exchange, headers={"x-delay": 1000}, expiration="500")
    each.publish("b", "unrouted", exchange=exchange)
    each.publish("a.b", "at once", exchange=exchange)
    assert bodies(each.receive(inbox, 2)) == ["at once", "late"]
    assert time.monotonic() - started >= 0.999
    method, properties, _ = inbox[1]
    assert (method.exchange, method.routing_key) == (exchange, "a.b")
    assert (properties.headers, properties.expiration) == ({"x-delay": 1000}, "500")


def test_a_delayed_exchange_needs_a_type(client):
    with client.refused(406):
        client.exchange("x-delayed-message")


def test_other_exchanges_ignore_the_delay(each):
    queue = each.queue()
    each.publish(queue, "at once", headers={"x-delay": 600_000})
    assert each.drain(queue) == ["at once"]


def test_messages_outlast_the_queue_and_the_exchange_of_their_worker(each):
    exchange, old = delayed(each, auto_delete=True), each.queue()
    new = each.queue()
    each.channel.queue_bind(old, exchange, "job")
    each.channel.confirm_delivery()
    each.publish("job", *range(5), exchange=exchange, headers={"x-delay": 5000})
    each.channel.queue_delete(old)
    assert not each.has_exchange(exchange)
    each.channel.queue_bind(new, delayed(each, name=exchange, auto_delete=True), "job")
    assert bodies(each.receive_only(each.consume(new), 5)) == list("01234")


def test_a_short_delay_overtakes_a_long_one_and_may_have_a_fraction(client):
    exchange, queue = delayed(client, "fanout"), client.queue()
    client.channel.queue_bind(queue, exchange)
    for body, delay in [("text", "600000.5"), ("decimal", decimal.Decimal("600000.5")), ("soon", "10.5")]:
        client.publish("", body, exchange=exchange, headers={"x-delay": delay})
    assert bodies(client.receive_only(client.consume(queue), 1)) == ["soon"]


def test_only_the_branch_through_the_delayed_exchange_waits(client):
    entry, exchange = client.exchange("fanout"), delayed(client, "fanout")
    early, late = client.queue(), client.queue()
    client.channel.exchange_bind(exchange, entry)
    client.channel.queue_bind(early, entry)
    client.channel.queue_bind(late, exchange)
    client.publish("", "job", exchange=entry, headers={"x-delay": 600_000})
    assert (client.drain(early), client.drain(late)) == (["job"], [])


def test_blind_copies_are_routed_and_hidden_when_the_message_is_due(client):
    exchange, queue = delayed(client), client.queue()
    client.channel.queue_bind(queue, exchange, "audit")
    client.publish("other", "job", exchange=exchange, headers={"x-delay": 1, "BCC": ["audit"]})
    assert client.get(queue).properties.headers == {"x-delay": 1}


def test_a_dead_letter_waits_in_a_delayed_exchange(client):
    exchange, retry = delayed(client, "fanout"), client.queue()
    client.channel.queue_bind(retry, exchange)
    queue = client.queue(dead_letter_exchange=exchange)
    client.publish(queue, "job", headers={"x-delay": 1000})
    tag, started = client.get(queue, auto_ack=False).method.delivery_tag, time.monotonic()
    client.channel.basic_reject(tag, requeue=False)
    assert [it["queue"] for it in client.get(retry).properties.headers["x-death"]] == [queue]
    assert time.monotonic() - started >= 0.999


def test_only_its_exchange_reaches_a_delay_queue(client):
    exchange = delayed(client)
    queue = f"amq.delayed.{exchange}"
    client.channel.confirm_delivery()
    client.publish("", "held", exchange=exchange, headers={"x-delay": 600_000})
    client.publish(queue, "smuggled")
    assert client.code(lambda it: it.queue_declare(queue, durable=True)) == 403
    assert client.code(lambda it: it.queue_delete(queue)) == 403
    assert client.code(lambda it: it.basic_get(queue)) == 403
    command = [os.environ["QUIPU"], "queue", "describe", queue, "--json"]
    length = json.loads(subprocess.check_output(command, timeout=TIMEOUT))
    assert (length["waiting"], length["delayed"]) == (0, 1)


@pytest.mark.parametrize("delay", ["2s", "NaN", 2**62, True])
def test_an_implausible_delay_is_refused(client, delay):
    exchange = delayed(client)
    with client.refused(406, "x-delay"):
        client.publish("", "job", exchange=exchange, headers={"x-delay": delay})


def test_a_message_without_a_queue_can_be_sent_back_to_its_exchange(client):
    exchange, queue = delayed(client), client.queue()
    client.publish("job", "early", exchange=exchange, headers={"x-delay": 1})

    def dlq(verb, *flags):
        command = [os.environ["QUIPU"], "dlq", verb, f"amq.delayed.{exchange}", *flags]
        return subprocess.run(command, capture_output=True, timeout=TIMEOUT)

    client.wait(lambda: dlq("list", "--json").stdout.count(b"job"), "the message is not kept")
    client.channel.queue_bind(queue, exchange, "job")
    assert dlq("redrive").returncode == 0
    client.publish("job", "later", exchange=exchange, headers={"x-delay": 1})
    assert sorted(bodies(client.receive_only(client.consume(queue), 2))) == ["early", "later"]
