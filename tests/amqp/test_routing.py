"""Exchanges and bindings."""

import pytest

from client import unique


def test_a_direct_exchange_compares_whole_keys(each):
    exchange, red, both = each.exchange(), each.queue(), each.queue()
    for queue, key in [(red, "red"), (both, "red"), (both, "green"), (both, "*")]:
        each.channel.queue_bind(queue, exchange, key)
    for key in ["red", "green", "blue", "Red", "red.dark", ""]:
        each.publish(key, key, exchange=exchange)
    assert (each.drain(red), each.drain(both)) == (["red"], ["red", "green"])


def test_a_fanout_exchange_reaches_both_kinds_of_queues(client):
    exchange, durable = client.exchange("fanout"), client.queue()
    client.channel.queue_bind(durable, exchange, "ignored")
    queues = [durable, client.temporary(exchange), client.temporary(exchange, "other")]
    client.publish("key", "one", "two", exchange=exchange)
    assert [client.drain(queue) for queue in queues] == [["one", "two"]] * 3


def test_a_topic_exchange_matches_words(client):
    keys = ["", "a", "b", "a.b", "a.c", "a.b.c", "a.b.b.c", "a..c", ".", "a.", "ab"]
    expected = {
        "#": keys,
        "#.#": keys,
        "": [""],
        "*": ["a", "b", "ab"],
        "*.*": ["a.b", "a.c", ".", "a."],
        "a.b": ["a.b"],
        "a.*": ["a.b", "a.c", "a."],
        "a.#": ["a", "a.b", "a.c", "a.b.c", "a.b.b.c", "a..c", "a."],
        "a.*.c": ["a.b.c", "a..c"],
        "a.#.c": ["a.c", "a.b.c", "a.b.b.c", "a..c"],
        "#.b.#": ["b", "a.b", "a.b.c", "a.b.b.c"],
        "#.*.c": ["a.c", "a.b.c", "a.b.b.c", "a..c"],
        "a*": [],
    }
    exchange = client.exchange("topic")
    queues = {pattern: client.temporary(exchange, pattern) for pattern in expected}
    for key in keys:
        client.publish(key, key, exchange=exchange)
    assert {pattern: client.drain(queue) for pattern, queue in queues.items()} == expected


def test_a_headers_exchange_matches_all_or_any(client):
    messages = {"both": {"a": 1, "b": "x"}, "a": {"a": 1}, "text": {"a": "1"}, "x": {"x-c": 1}, "none": None}
    cases = [
        ({"a": 1, "b": "x"}, ["both"]),
        ({"x-match": "all", "a": 1}, ["both", "a"]),
        ({"x-match": "any", "a": "1", "b": "x"}, ["both", "text"]),
        ({"x-match": "all", "x-c": 1}, list(messages)),
        ({"x-match": "any", "x-c": 1}, []),
        ({"x-match": "all-with-x", "x-c": 1}, ["x"]),
        ({"x-match": "any-with-x", "x-c": 1, "b": "x"}, ["both", "x"]),
    ]
    exchange = client.exchange("headers")
    queues = [client.temporary(exchange, arguments=arguments) for arguments, _ in cases]
    for name, headers in messages.items():
        client.publish("ignored", name, exchange=exchange, headers=headers)
    assert [client.drain(queue) for queue in queues] == [expected for _, expected in cases]
    with client.refused(406):
        client.temporary(exchange, arguments={"x-match": "some"})


def test_the_predeclared_exchanges_exist(client):
    for name, kind in [("direct", "direct"), ("fanout", "fanout"), ("topic", "topic"), ("headers", "headers"), ("match", "headers")]:
        client.channel.exchange_declare(f"amq.{name}", kind, durable=True)
        queue = client.temporary(f"amq.{name}", "key")
        client.publish("key", name, exchange=f"amq.{name}")
        assert client.drain(queue) == [name]


def test_a_queue_gets_one_copy_over_many_paths(each):
    source, left, right, queue = each.exchange("fanout"), each.exchange("topic"), each.exchange(), each.queue()
    for middle in (left, right):
        each.channel.exchange_bind(middle, source)
    for exchange, key in [(source, ""), (left, "#"), (left, "*"), (right, "key"), (right, "key")]:
        each.channel.queue_bind(queue, exchange, key)
    each.publish("key", "once", exchange=source)
    assert each.drain(queue) == ["once"]


def test_a_binding_applies_between_bind_and_unbind(each):
    exchange, queue = each.exchange(), each.queue()
    each.publish("key", "before", exchange=exchange)
    each.channel.queue_bind(queue, exchange, "key")
    each.channel.queue_bind(queue, exchange, "key")
    each.publish("key", "bound", exchange=exchange)
    each.channel.queue_unbind(queue, exchange, "key")
    each.channel.queue_unbind(queue, exchange, "key")
    each.publish("key", "after", exchange=exchange)
    assert each.drain(queue) == ["bound"]


def test_the_arguments_are_part_of_a_binding(client):
    exchange = client.exchange("headers")
    queue = client.temporary(exchange, arguments={"a": 1, "b": 2})
    client.channel.queue_bind(queue, exchange, "", {"a": 2})
    client.channel.queue_unbind(queue, exchange, "", {"b": 2, "a": 1})
    for value in (1, 2):
        client.publish("", value, exchange=exchange, headers={"a": value, "b": 2})
    assert client.drain(queue) == ["2"]


def test_exchanges_are_bound_to_exchanges(client):
    source, destination = client.exchange("topic"), client.exchange("fanout", internal=True)
    queue = client.temporary(destination)
    client.channel.exchange_bind(destination, source, "eu.*")
    for key in ["us.shop", "eu.shop"]:
        client.publish(key, key, exchange=source)
    method = client.get(queue).method
    assert (method.exchange, method.routing_key) == (source, "eu.shop")
    client.channel.exchange_unbind(destination, source, "eu.*")
    client.publish("eu.shop", "unbound", exchange=source)
    assert client.drain(queue) == []
    with client.refused(403, "internal"):
        client.publish("", "direct", exchange=destination)


def test_a_cycle_of_exchanges_delivers_once(client):
    first, second = client.exchange("fanout"), client.exchange("fanout")
    for destination, source in [(first, second), (second, first), (first, first)]:
        client.channel.exchange_bind(destination, source)
    queue = client.temporary(second)
    client.publish("", "once", exchange=first)
    assert client.drain(queue) == ["once"]


def test_an_alternate_exchange_gets_unroutable_messages(client):
    last = client.exchange("fanout")
    second = client.exchange(arguments={"alternate-exchange": last})
    first = client.exchange(arguments={"alternate-exchange": second})
    queues = [client.temporary(first, "a"), client.temporary(second, "b"), client.temporary(last)]
    client.channel.confirm_delivery()
    for key in "abc":
        client.publish(key, key, exchange=first, mandatory=True)
    assert [client.drain(queue) for queue in queues] == [["a"], ["b"], ["c"]]


def test_cc_and_bcc_add_routing_keys(each):
    exchange, queues = each.exchange(), {key: each.queue() for key in ["to", "cc", "bcc"]}
    for key, queue in queues.items():
        each.channel.queue_bind(queue, exchange, key)
    each.publish("to", "letter", exchange=exchange, headers={"CC": ["cc", "to"], "BCC": ["bcc"]})
    for queue in queues.values():
        message = each.get(queue)
        assert (message.method.routing_key, message.properties.headers) == ("to", {"CC": ["cc", "to"]})
        assert each.drain(queue) == []


def test_cc_names_queues_of_the_default_exchange(client):
    queues = [client.temporary(), client.temporary()]
    client.publish(queues[0], "letter", headers={"CC": queues[1:]})
    assert [client.drain(queue) for queue in queues] == [["letter"]] * 2
    with client.refused(406):
        client.publish(queues[0], "letter", headers={"CC": "not an array"})


def test_a_deletion_removes_the_bindings(each):
    exchange, queue = each.exchange("fanout"), each.queue()
    each.channel.queue_bind(queue, exchange)
    with each.refused(406, "in use"):
        each.channel.exchange_delete(exchange, if_unused=True)
    each.channel.exchange_delete(exchange)
    each.channel.exchange_delete(exchange)
    each.channel.exchange_declare(exchange, "fanout")
    each.publish("", "new exchange", exchange=exchange)
    assert each.drain(queue) == []
    each.channel.queue_bind(queue, exchange)
    each.channel.queue_delete(queue)
    each.queue(queue)
    each.publish("", "new queue", exchange=exchange)
    assert each.drain(queue) == []
    each.channel.exchange_delete(exchange, if_unused=True)


def test_an_auto_delete_exchange_ends_with_its_last_binding(client, connect):
    exchange = client.exchange(auto_delete=True)
    queue = client.temporary(exchange, "a")
    other = connect()
    other.temporary(exchange, "b")
    client.channel.queue_unbind(queue, exchange, "a")
    assert client.has_exchange(exchange)
    other.connection.close()
    client.wait(lambda: not client.has_exchange(exchange), "the exchange remains")


def test_auto_delete_exchanges_end_in_a_chain(client):
    source, middle = client.exchange(auto_delete=True), client.exchange(auto_delete=True)
    client.channel.exchange_bind(middle, source)
    client.channel.queue_unbind(client.temporary(middle, "key"), middle, "key")
    assert not client.has_exchange(middle) and not client.has_exchange(source)


@pytest.mark.parametrize(
    "change",
    [{"exchange_type": "topic"}, {"durable": True}, {"auto_delete": True}, {"internal": True}, {"arguments": {"alternate-exchange": "other"}}],
    ids=lambda change: next(iter(change)),
)
def test_a_different_declaration_of_an_exchange_is_refused(client, change):
    exchange = client.exchange()
    client.channel.exchange_declare(exchange, arguments={"unknown": 1})
    client.channel.exchange_declare(exchange, passive=True, **change)
    with client.refused(406, "PRECONDITION_FAILED - inequivalent arg"):
        client.channel.exchange_declare(exchange, **change)


def test_missing_exchanges_and_queues_close_the_channel(client):
    exchange, queue, missing = client.exchange(), client.temporary(), unique("missing")
    with client.refused(404, f"NOT_FOUND - no exchange '{missing}' in vhost '/'"):
        client.publish("key", "lost", exchange=missing)
    with client.refused(404, f"NOT_FOUND - no queue '{missing}' in vhost '/'"):
        client.status(missing)
    actions = [
        lambda channel: channel.exchange_declare(missing, passive=True),
        lambda channel: channel.queue_bind(queue, missing),
        lambda channel: channel.queue_bind(missing, exchange),
        lambda channel: channel.exchange_bind(exchange, missing),
        lambda channel: channel.exchange_bind(missing, exchange),
        lambda channel: channel.basic_get(missing),
        lambda channel: channel.basic_consume(missing, print),
        lambda channel: channel.queue_purge(missing),
    ]
    assert [client.code(action) for action in actions] == [404] * len(actions)


def test_reserved_names_are_refused(client):
    queue = client.temporary()
    actions = [
        lambda channel: channel.exchange_declare("amq.mine"),
        lambda channel: channel.exchange_declare(""),
        lambda channel: channel.exchange_delete("amq.direct"),
        lambda channel: channel.exchange_delete(""),
        lambda channel: channel.queue_declare("amq.mine", durable=True),
        lambda channel: channel.queue_bind(queue, "", "key"),
        lambda channel: channel.exchange_bind("amq.direct", ""),
    ]
    assert [client.code(action) for action in actions] == [403] * len(actions)


def test_an_unknown_type_of_exchange_is_refused(client):
    with client.refused(406, "unknown exchange type"):
        client.exchange("x-unknown")
