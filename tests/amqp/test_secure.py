"""A node that encrypts, authenticates and authorizes."""

import contextlib
import os
import ssl

import pika
import pytest
from pika.exceptions import AMQPConnectionError, ProbableAuthenticationError

import brokers
from brokers import free_port
from client import Client, unique
from secure import PASSWORD, USER, SecureCluster, output

REPLY_TO = "amq.rabbitmq.reply-to"


@pytest.fixture(scope="module")
def port():
    return free_port()


@pytest.fixture(scope="module")
def cluster(port):
    with contextlib.closing(SecureCluster(os.environ["QUIPU"], brokers.flags(port))) as started:
        yield started
        brokers.check_log(started.nodes[1])


@pytest.fixture
def log_in(cluster, connect):
    def open_connection(user, password=PASSWORD):
        return connect(ssl_options=pika.SSLOptions(cluster.tls, "127.0.0.1"), credentials=pika.PlainCredentials(user, password))

    return open_connection


@pytest.fixture
def owner(log_in):
    """A client with all rights on topics and groups."""
    return log_in(USER)


@pytest.fixture
def user(cluster, log_in):
    """Connects as a new user. Rights are flags of `quipu acl allow`."""

    def create(*rights):
        name = unique("user")
        cluster.new_user(name, *rights)
        client = log_in(name)
        client.name = name
        return client

    return create


@pytest.mark.parametrize("login", [(USER, "wrong"), (USER, ""), ("nobody", PASSWORD), ("guest", "guest")], ids=["wrong", "empty", "unknown", "guest"])
def test_a_wrong_login_is_refused(log_in, login):
    with pytest.raises(ProbableAuthenticationError, match="403.*ACCESS_REFUSED"):
        log_in(*login)


def test_a_connection_without_tls_is_refused(cluster, port):
    with pytest.raises(AMQPConnectionError):
        Client(port, credentials=pika.PlainCredentials(USER, PASSWORD))


def test_a_certificate_is_a_login(cluster, connect):
    context = ssl.create_default_context(cafile=cluster.certs / "ca.crt")
    options = {"ssl_options": pika.SSLOptions(context, "127.0.0.1"), "credentials": pika.credentials.ExternalCredentials()}
    with pytest.raises(AMQPConnectionError):
        connect(**options)
    context.load_cert_chain(cluster.certs / f"users/{USER}/client.pem")
    client = connect(**options)
    queue = client.queue()
    client.publish(queue, "signed", user_id=USER)
    assert client.get(queue).properties.user_id == USER
    with client.refused(406):
        client.publish(queue, "forged", user_id="admin")


def test_a_user_without_rights_changes_and_reads_nothing(owner, user):
    exchange, queue, volatile, nobody = owner.exchange(), owner.filled(1), unique("queue"), user()
    owner.channel.queue_declare(volatile, auto_delete=True)
    actions = [
        lambda channel: channel.exchange_declare(unique("exchange")),
        lambda channel: channel.exchange_delete(exchange),
        lambda channel: channel.exchange_bind("amq.fanout", exchange),
        lambda channel: channel.queue_declare(unique("queue"), durable=True),
        lambda channel: channel.queue_declare(unique("queue"), exclusive=True),
        lambda channel: channel.queue_bind(channel.queue_declare("", exclusive=True).method.queue, exchange),
    ]
    assert [nobody.code(action) for action in actions] == [403] * len(actions)
    actions = [
        lambda channel, name: channel.basic_get(name),
        lambda channel, name: channel.basic_consume(name, print),
        lambda channel, name: channel.queue_purge(name),
        lambda channel, name: channel.queue_delete(name),
        lambda channel, name: channel.queue_bind(name, exchange),
        lambda channel, name: channel.queue_unbind(name, exchange),
        lambda channel, name: (channel.confirm_delivery(), channel.basic_publish("", name, "refused")),
    ]
    for name in (queue, volatile):
        assert [nobody.code(lambda channel, action=action, name=name: action(channel, name)) for action in actions] == [403] * len(actions)
    assert (owner.drain(queue), owner.drain(volatile)) == (["0"], [])


def test_an_exchange_is_a_topic_resource(cluster, owner, user):
    exchange, queue = owner.exchange("fanout"), owner.queue()
    owner.channel.queue_bind(queue, exchange)
    right = ["--write", "--topic", f"exchange:{exchange}"]
    publisher = user(" ".join(right))
    publisher.publish("", "allowed", exchange=exchange)
    assert owner.get(queue).body == b"allowed"
    for key, name in [("", "amq.fanout"), (queue, "")]:
        with publisher.refused(403, "ACCESS_REFUSED"):
            publisher.publish(key, "refused", exchange=name)
    publisher.publish("", "allowed again", exchange=exchange)
    assert owner.get(queue).body == b"allowed again"
    output(cluster.quipu("acl", "remove", publisher.name, *right))
    with publisher.refused(403):
        publisher.publish("", "revoked", exchange=exchange)
    assert owner.drain(queue) == []


def test_create_and_delete_are_separate_rights(user):
    creator, deleter = user("--create --topic exchange:exchange-*"), user("--delete --topic exchange:exchange-*")
    exchange = creator.exchange()
    with creator.refused(403):
        creator.channel.exchange_delete(exchange)
    deleter.channel.exchange_delete(exchange)


def test_the_default_exchange_checks_each_target(owner, user):
    allowed, other = owner.queue(), owner.queue()
    publisher = user(f"--write --topic {allowed}")
    publisher.publish(allowed, "allowed")
    assert owner.get(allowed).body == b"allowed"
    for key, headers in [(other, None), (allowed, {"CC": [other]}), (allowed, {"BCC": [other]})]:
        with publisher.refused(403):
            publisher.publish(key, "refused", headers=headers)
    assert owner.drain(other) == []


def test_a_binding_needs_rights_on_both_ends(owner, user):
    exchange, queue = owner.exchange(), owner.queue()
    source, destination = f"--read --topic exchange:{exchange}", f"--write --topic {queue}"
    clients = [user(source), user(destination), user(source, destination)]
    assert [client.code(lambda channel: channel.queue_bind(queue, exchange)) for client in clients] == [403, 403, 200]


def test_indirect_routes_need_the_right_to_use_them(owner, user):
    allowed, forbidden, foreign = owner.exchange(), owner.exchange(), owner.queue()
    client = user("--all --topic own-* --topic exchange:own-* --group own-*", f"--write --topic exchange:{allowed}")
    client.queue(unique("own"), dead_letter_exchange=allowed)
    for arguments in [
        {"dead_letter_exchange": forbidden},
        {"dead_letter_exchange": "", "dead_letter_routing_key": foreign},
        {"quipu_topic": foreign},
    ]:
        with client.refused(403):
            client.queue(unique("own"), **arguments)
    with client.refused(403):
        client.channel.exchange_declare(unique("own"), arguments={"alternate-exchange": forbidden})


def test_dead_letters_without_a_routing_key_need_the_right_to_all_queues(user):
    """The default exchange would use the key of the message."""
    client = user("--all --topic own-* --group own-*")
    with client.refused(403):
        client.queue(unique("own"), dead_letter_exchange="")


def produce(cluster, topic, headers):
    """Writes a record through gRPC, which knows none of AMQP's rules."""
    flags = [word for name, value in headers.items() for word in ("--header", f"{name}={value}")]
    output(cluster.quipu("produce", topic, *flags, lines="foreign\n"))


def test_a_dead_letter_does_not_reach_a_forbidden_queue(owner, user):
    foreign, client = owner.queue(), user("--all --topic own-* --topic exchange:own-* --group own-*")
    allowed = client.queue(unique("own"))
    name = client.queue(unique("own"), message_ttl=50, dead_letter_exchange="", dead_letter_routing_key=allowed)
    client.channel.exchange_declare(name, "fanout")
    client.channel.queue_bind(name, name)
    client.publish(foreign, "forbidden", exchange=name, headers={"CC": [foreign], "BCC": [foreign]})
    # The batch of a dead letter reaches all its targets before the next batch starts.
    assert client.get(allowed).body == b"forbidden"
    client.publish(name, "later")
    assert client.get(allowed).body == b"later"
    assert owner.drain(foreign) == []


def test_another_protocol_cannot_forge_a_user_id(cluster, owner):
    dead = owner.queue()
    queue = owner.queue(dead_letter_exchange="", dead_letter_routing_key=dead)
    owner.channel.confirm_delivery()
    owner.publish(queue, "signed", user_id=USER)
    produce(cluster, queue, {"amqp-exchange": "", "amqp-user-id": "admin"})
    for name in (queue, dead):
        signed, forged = owner.get(name, auto_ack=False), owner.get(name, auto_ack=False)
        assert (signed.properties.user_id, forged.properties.user_id, forged.properties.headers["amqp-user-id"]) == (USER, None, "admin")
        owner.channel.basic_nack(forged.method.delivery_tag, multiple=True, requeue=False)


def test_a_queue_of_the_cli_has_no_forged_user_id(cluster, owner):
    queue = unique("cli")
    output(cluster.quipu("queue", "create", queue))
    owner.channel.confirm_delivery()
    produce(cluster, queue, {"amqp-exchange": "", "amqp-user-id": "admin"})
    assert owner.get(queue).properties.user_id is None
    owner.publish(queue, "signed", user_id=USER)
    produce(cluster, queue, {"amqp-exchange": "", "amqp-user-id": "admin"})
    assert [owner.get(queue).properties.user_id for _ in range(2)] == [USER, None]


@pytest.mark.parametrize("direct", [False, True], ids=["server-named", "direct"])
def test_a_reply_needs_no_right(owner, user, direct):
    requests = owner.queue()
    caller, server = user(f"--write --topic {requests}"), user(f"--read --topic {requests} --group {requests}")
    address = REPLY_TO if direct else caller.temporary()
    replies = caller.consume(address, auto_ack=True)
    caller.publish(requests, "question", reply_to=address)
    [request] = server.receive(server.consume(requests), 1)
    server.publish(request.properties.reply_to, "answer")
    server.channel.basic_ack(request.method.delivery_tag)
    assert caller.receive(replies, 1)[0].body == b"answer"
