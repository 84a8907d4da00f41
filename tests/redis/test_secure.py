"""A node that encrypts, authenticates and authorizes."""

import contextlib
import os
import secrets
import ssl
import time

import pytest
import redis
from redis.backoff import NoBackoff
from redis.exceptions import AuthenticationError, NoPermissionError
from redis.retry import Retry

import servers
from raw import Raw
from secure import PASSWORD, USER, SecureCluster, output

PORT = servers.free_port()


@pytest.fixture(scope="module")
def cluster():
    with contextlib.closing(SecureCluster(os.environ["QUIPU"], servers.flags(PORT))) as started:
        yield started
        servers.brokers.check_log(started.nodes[1])


@pytest.fixture
def log_in(cluster):
    with contextlib.ExitStack() as stack:
        tls = {"ssl": True, "ssl_ca_certs": cluster.certs / "ca.crt", "retry": Retry(NoBackoff(), 0)}
        yield lambda **options: stack.enter_context(redis.Redis("127.0.0.1", PORT, **tls, **options))


@pytest.fixture
def owner(log_in):
    return log_in(username=USER, password=PASSWORD)


@pytest.fixture
def user(cluster, log_in):
    """Connects as a new user. Rights are flags of `quipu acl allow`."""

    def create(*rights):
        name = f"user-{secrets.token_hex(4)}"
        cluster.new_user(name, *rights)
        client = log_in(username=name, password=PASSWORD, protocol=2)
        client.name = name
        return client

    return create


def allowed(client, *commands):
    """Returns the commands that the client may run."""
    permitted = []
    for line in commands:
        with contextlib.suppress(NoPermissionError):
            client.execute_command(*line.split())
            permitted.append(line)
    return permitted


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("login", [{}, {"password": PASSWORD}, {"username": USER, "password": "secret-guess"}], ids=["none", "no-user", "wrong"])
def test_wrong_login_is_refused(log_in, login, protocol):
    with pytest.raises(AuthenticationError) as refused:
        log_in(protocol=protocol, **login).xlen("s")
    assert "secret-guess" not in str(refused.value) and PASSWORD not in str(refused.value)


def test_connection_without_tls_is_refused(cluster):
    with contextlib.closing(Raw(PORT)) as wire, pytest.raises((ConnectionError, AssertionError)):
        wire.call("AUTH", USER, PASSWORD)


def test_certificate_and_token_are_logins(cluster, log_in, key):
    assert log_in(ssl_certfile=cluster.certs / f"users/{USER}/client.pem").xadd(key, {"a": 1})
    assert log_in(password=cluster.issuer.token(USER, "valid")).xlen(key) == 1


def test_each_command_needs_its_right(owner, user):
    owner.xgroup_create("shop:orders", "g", 0, mkstream=True)
    owner.setex("shop:seen", 600, 1)
    topic, group = "--topic shop_._*", "--group shop_._orders.g"
    describes = ["XLEN shop:orders"]
    reads = ["XRANGE shop:orders - +", "XREAD STREAMS shop:orders 0", "XINFO STREAM shop:orders"]
    consumes = ["XREADGROUP GROUP g c STREAMS shop:orders >", "XACK shop:orders g 1-1", "XPENDING shop:orders g"]
    writes, creates = ["XADD shop:orders * a 1"], ["XADD shop:new * a 1"]
    trims = ["XTRIM shop:orders MAXLEN 9", "XDEL shop:orders 1-1"]
    gets, sets = ["GET shop:seen", "MGET shop:seen"], ["SETEX shop:other 60 1"]
    # These commands apply to streams and to values, so either right is enough.
    deletes = ["EXPIRE shop:other 60", "DEL shop:other"]
    others = ["XADD shop:orders MAXLEN 9 * a 1", "XGROUP DESTROY shop:orders g", "SET shop:seen 1 EX 60 GET"]
    commands = describes + reads + consumes + writes + creates + trims + gets + sets + deletes + others
    for rights, expected in [
        ([], []),
        ([f"--read {topic}"], describes + reads),
        ([f"--read {topic} {group}"], describes + reads + consumes),
        ([f"--write {topic}"], describes + writes),
        ([f"--write --create {topic}"], describes + writes + creates),
        ([f"--delete {topic}"], describes + trims + deletes),
        (["--read --topic key:shop:*"], gets),
        (["--write --topic key:shop:*"], sets + deletes),
    ]:
        assert allowed(user(*rights), *commands) == expected, rights


@pytest.mark.parametrize("forbidden", ["XADD events * a 1", "XACK events g 1-1", "XGROUP CREATE events h 0", "XTRIM events MAXLEN 0", "SET other 1"])
def test_forbidden_command_discards_its_transaction(owner, user, forbidden):
    owner.xadd("events", {"a": 1})
    shop = user("--read --write --topic key:shop")
    with shop.pipeline() as transaction, pytest.raises(NoPermissionError):
        transaction.set("shop", 1).execute_command(*forbidden.split()).execute()
    assert not shop.exists("shop")


def test_transaction_needs_its_rights_in_the_database_that_it_selects(user):
    with user("--read --write --topic key2:only").pipeline() as transaction:
        assert transaction.execute_command("SELECT", 2).rpush("only", 1).execute()[1] == 1


def test_lists_omit_what_the_user_may_not_describe(owner, user):
    owner.xgroup_create("listed", "hidden", 0, mkstream=True)
    owner.xadd("unlisted", {"a": 1})
    owner.setex("unlisted:value", 60, 1)
    client = user("--read --topic listed")
    assert (client.keys(), client.xinfo_groups("listed")) == ([b"listed"], [])


def test_revoked_right_applies_to_an_open_connection(cluster, user):
    right = ["--write", "--create", "--topic", "revoked"]
    client = user(" ".join(right))
    client.xadd("revoked", {"a": 1})
    output(cluster.quipu("acl", "remove", client.name, *right))
    assert allowed(client, "XADD revoked * a 1") == []


def test_quota_slows_a_producer(cluster, log_in, key):
    output(cluster.quipu("quota", "set", "slow", "--produce", "100kB"))
    client, started = log_in(username=USER, password=PASSWORD, client_name="slow"), time.monotonic()
    for _ in range(5):
        client.xadd(key, {"a": "x" * 100_000})
    assert time.monotonic() - started > 1


def test_rights_on_a_stream_do_not_reach_a_value_of_its_name(owner, user):
    owner.setex("shared:value", 600, 1)
    client = user("--all --topic shared_._*")
    assert (client.exists("shared:value"), client.delete("shared:value"), client.unlink("shared:value")) == (0, 0, 0)
    assert owner.get("shared:value") == b"1"


def test_missing_stream_needs_no_right_on_values(user):
    client = user("--all --topic own_._*")
    assert (client.exists("own:a"), client.type("own:a"), client.delete("own:a")) == (0, b"none", 0)
    assert allowed(client, "GET own:a", "EXISTS other:a") == []


def test_pattern_omits_a_denied_channel_and_ends_with_its_right(cluster, owner, user):
    right = ["--read", "--topic", "channel:news:*"]
    client = user(" ".join(right))
    output(cluster.quipu("acl", "deny", client.name, "--read", "--topic", "channel:news:secret"))
    with client.pubsub() as subscriber:
        subscriber.psubscribe("news:*")
        assert subscriber.get_message(timeout=60)["type"] == "psubscribe"
        owner.pipeline().publish("news:secret", 1).publish("news:open", 2).execute()
        assert subscriber.get_message(timeout=60)["data"] == b"2"
        output(cluster.quipu("acl", "remove", client.name, *right))
        owner.publish("news:open", 3)
        with pytest.raises(NoPermissionError):
            subscriber.get_message(timeout=60)


def test_script_has_the_rights_of_its_user_on_each_node():
    ports = {number: servers.free_port() for number in (1, 2, 3)}
    with contextlib.closing(SecureCluster(os.environ["QUIPU"], size=3)) as nodes:
        nodes.new_user("worker", "--write --topic script:lua", "--write --topic key:own")
        for number, node in nodes.nodes.items():
            node.kill()
            node.arguments = [*node.arguments, *servers.flags(ports[number])]
            node.spawn()
        nodes.wait_until_healthy()
        for number, port in ports.items():
            with redis.Redis("127.0.0.1", port, username="worker", password=PASSWORD, ssl=True, ssl_ca_certs=nodes.certs / "ca.crt") as client:
                push = client.register_script("return redis.call('lpush', ARGV[1], 1)")
                assert push(args=["own"]) == number
                with pytest.raises(redis.ResponseError, match="worker is not authorized"):
                    push(args=["other"])


def test_stop_gives_no_job_to_both_a_slow_reader_and_its_list(cluster, owner, log_in):
    jobs = [b"%d" % number + b"." * 10_000 for number in range(1200)]
    for first in range(0, len(jobs), 100):
        owner.rpush("slow", *jobs[first : first + 100])
    with contextlib.closing(Raw(PORT, tls=ssl.create_default_context(cafile=cluster.certs / "ca.crt"))) as slow:
        assert slow.call("AUTH", USER, PASSWORD) == "+OK"
        slow.send(*[("LPOP", "slow")] * len(jobs))
        servers.eventually(lambda: owner.llen("slow") == 0, "the pops do not run", 30)
        cluster.nodes[1].process.terminate()
        assert cluster.nodes[1].process.wait(60) == 0
        received = []
        with pytest.raises(OSError):
            while (job := slow.read()) == jobs[len(received)]:
                received.append(job)
            slow.read()
    assert 0 < len(received) < len(jobs)
    cluster.restart_node(1)
    log = cluster.nodes[1].data / "log"
    servers.eventually(lambda: "are withdrawn" in log.read_text(), "the withdrawal does not end", 50)
    assert received + log_in(username=USER, password=PASSWORD).lrange("slow", 0, -1) == jobs
