"""The commands, pages and routes that show the topology, and its return from a restore point."""

import contextlib
import json
import os
import pathlib
import re
import subprocess
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest

import brokers
from brokers import Node, free_port
from client import Client, bodies

pytestmark = pytest.mark.quipu


@contextlib.contextmanager
def started(directory, *options, program=None):
    directory.mkdir(exist_ok=True)
    port = free_port()
    node = Node(program or os.environ["QUIPU"], directory, arguments=("dev", *brokers.flags(port), *options))
    node.spawn()
    with contextlib.closing(node):
        node.wait()
        yield node, port


def quipu(node, *arguments):
    command = [os.environ["QUIPU"], *arguments, "--broker", node.grpc]
    return subprocess.run(command, capture_output=True, text=True, timeout=120)


def listed(node, kind):
    return json.loads(quipu(node, "amqp", kind, "--json").stdout)


def read(node, path):
    with urllib.request.urlopen(f"http://127.0.0.1:{node.http}{path}", timeout=60) as answer:
        return answer.read().decode()


def declare(client):
    client.channel.exchange_declare("<orders>", "topic", durable=True)
    client.channel.queue_bind(client.queue("jobs", message_ttl=600_000), "<orders>", "eu.#")
    client.channel.confirm_delivery()
    client.publish("eu.created", "a", "b", "c", exchange="<orders>")


def test_commands_pages_and_routes_show_the_topology(tmp_path):
    with started(tmp_path) as (node, port), Client(port) as client:
        declare(client)
        client.channel.basic_qos(prefetch_count=1)
        client.receive(client.consume("jobs", consumer_tag="worker"), 1)
        (queue,), (binding,), (consumer,) = (listed(node, kind) for kind in ["queues", "bindings", "consumers"])
        assert (queue["topic"], queue["waiting"], queue["locked"], queue["arguments"]) == ("jobs", 2, 1, {"x-message-ttl": 600_000})
        assert (binding["source"], binding["routing_key"], binding["destination"]) == ("<orders>", "eu.#", "jobs")
        assert (consumer["tag"], consumer["prefetch"], consumer["active"]) == ("worker", 1, True)
        assert "&lt;orders&gt;" in read(node, "/amqp") and "worker" in read(node, "/amqp?view=consumers")
        one = json.loads(read(node, "/api/queues/%2F/jobs"))
        assert [one[name] for name in ["messages", "messages_ready", "messages_unacknowledged", "consumers"]] == [3, 2, 1, 1]
        assert [it["name"] for it in json.loads(read(node, "/api/queues/%2F"))] == ["jobs"]
        page = json.loads(read(node, "/api/queues/%2F?page=1&use_regex=true&pagination=false&name=%5Ejo.*&page_size=100"))
        assert (page["page_count"], page["items"][0]["messages"]) == (1, 3)
        with pytest.raises(urllib.error.HTTPError, match="404"):
            read(node, "/api/queues/%2F/missing")
        assert "quipu_amqp_published_messages_total 3" in read(node, "/metrics")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_an_import_reports_what_it_skips_and_refuses(tmp_path, encoding):
    queues = [{"name": "good"}, {"name": "bad", "arguments": {"x-message-ttl": "soon"}}, {"name": "typo", "vhost": "shpo"}]
    file = tmp_path / "definitions.json"
    file.write_text(json.dumps({"users": [{"name": "ann", "password_hash": "secret"}], "queues": queues}), encoding)
    with started(tmp_path / "node") as (node, _):
        done = quipu(node, "amqp", "import", file)
        assert done.returncode == 1 and "queues: 1" in done.stdout
        assert 'skipped "users"' in done.stderr and "x-message-ttl" in done.stderr and "secret" not in done.stderr
        assert [it["name"] for it in listed(node, "queues")] == ["good"]
        assert "vhost shpo not found" in done.stderr and listed(node, "vhosts") == [{"name": "/"}]


def test_a_policy_changes_only_its_own_settings(tmp_path):
    file, definition = tmp_path / "definitions.json", {"max-length": 1, "max-age": "2D", "delivery-limit": 1}
    file.write_text(json.dumps({"policies": [{"name": "all", "pattern": r"^(?!amq\.).*", "definition": definition}]}))
    with started(tmp_path / "node") as (node, port), Client(port) as client:
        client.queue("jobs")
        client.queue("log", queue_type="stream")
        assert "retention.ms=-1" in quipu(node, "topic", "describe", "log").stdout
        for name in ["jobs", "of-the-shell"]:
            assert quipu(node, "queue", "create", name, "--max-attempts=7").returncode == 0
        assert quipu(node, "amqp", "import", file).returncode == 0
        client.publish("jobs", "a", "b")
        assert client.drain("jobs") == ["b"]
        assert re.search(r"share.delivery.count.limit\W+7", quipu(node, "queue", "describe", "jobs").stdout)
        assert "retention.ms=172800000" in quipu(node, "topic", "describe", "log").stdout
        assert [it["name"] for it in listed(node, "queues")] == ["jobs", "log", "of-the-shell"]


def test_a_restored_cluster_has_the_topology_and_the_open_messages(tmp_path):
    bucket = tmp_path / "bucket"
    with started(tmp_path / "old", "--bucket", bucket) as (node, port), Client(port) as client:
        declare(client)
        assert client.get("jobs").body == b"a"
        client.wait_for_count("jobs", 2)
        client.channel.exchange_declare("later", "x-delayed-message", arguments={"x-delayed-type": "direct"})
        client.publish("", "held", exchange="later", headers={"x-delay": 600_000})
        assert quipu(node, "remote", "save").returncode == 0
    with started(tmp_path / "new") as (node, port):
        done = quipu(node, "cluster", "restore", "--from", bucket)
        assert done.returncode == 0, done.stderr
        with Client(port) as client:
            client.channel.confirm_delivery()
            client.publish("eu.paid", "d", exchange="<orders>")
            assert client.drain("jobs") == ["b", "c", "d"]
        assert json.loads(quipu(node, "queue", "describe", "amq.delayed.later", "--json").stdout)["delayed"] == 1


def test_an_import_refuses_misspelled_fields(tmp_path):
    def imported(**definitions):
        (tmp_path / "definitions.json").write_text(json.dumps(definitions))
        return quipu(node, "amqp", "import", tmp_path / "definitions.json")

    queue, binding = {"name": "jobs", "type": "classic"}, {"source": "amq.topic", "destination": "jobs"}
    with started(tmp_path / "node") as (node, _):
        for right, definitions in [
            ("bindings", {"queues": [queue], "bindngs": [binding]}),
            ("routing_key", {"queues": [queue], "bindings": [binding | {"routingKey": "eu.#"}]}),
            ("arguments", {"queues": [queue | {"argumnets": {}}]}),
        ]:
            done = imported(**definitions)
            assert done.returncode == 1 and f'write "{right}"' in done.stderr
        assert listed(node, "queues") == []
        done = imported(rabbit_version="4.2.5", queues=[queue | {"durable": True, "auto_delete": True, "arguments": {"x-max-length-bytes": 9}}])
        assert done.returncode == 0 and [it["topic"] for it in listed(node, "queues")] == ["jobs"]


def test_a_durable_auto_delete_queue_keeps_its_backlog_until_a_client_leaves(tmp_path):
    with contextlib.ExitStack() as clients:
        with started(tmp_path) as (node, port):
            client = clients.enter_context(Client(port))
            client.channel.queue_declare("events", durable=True, auto_delete=True)
            client.channel.confirm_delivery()
            client.channel.basic_qos(prefetch_count=1)
            client.publish("events", *range(3))
            client.receive(client.consume("events"), 1)
        with started(tmp_path) as (node, port), Client(port) as client:
            client.wait(lambda: client.status("events").consumer_count == 0, "the old consumer stays")
            inbox = client.consume("events", auto_ack=True)
            client.wait(lambda: {"1", "2"} <= set(bodies(inbox)), "the backlog is lost")
            client.channel.basic_cancel(inbox.tag)
            assert not client.has_queue("events") and "events" not in quipu(node, "topic", "list").stdout


def test_volatile_queues_appear_beside_the_other_groups(tmp_path):
    with started(tmp_path, "--memory", "64MiB") as (node, port), Client(port, volatile=True) as client:
        secret, _ = client.temporary(), client.queue("idle")
        client.publish(secret, *range(3))
        client.queue("full")
        client.publish("full", *["x" * 100_000] * 100)
        expected = [("amq.gen", 3, 0), ("full", 0, 100)]

        def rows(found):
            return sorted((it["group"], it["lag"], it["lost"]) for it in found)

        client.wait(lambda: rows(json.loads(quipu(node, "group", "list", "--json").stdout)) == expected, "the list differs")
        assert rows(json.loads(read(node, "/api/v1/queues"))["items"]) == expected
        assert "volatile" in read(node, "/queues") and "full" in quipu(node, "top", "--once").stdout
        metrics = read(node, "/metrics")
        assert 'quipu_messages_lost_total{topic="full",group="full"} 100\n' in metrics and secret not in metrics


def test_each_end_of_a_replicated_queue_counts_its_messages(tmp_path):
    def has_counted(reason, count):
        return f'quipu_amqp_discarded_messages_total{{reason="{reason}"}} {count}\n' in read(node, "/metrics")

    with started(tmp_path) as (node, port), Client(port) as client:
        client.channel.confirm_delivery()
        assert quipu(node, "queue", "purge", client.filled(1), "--yes").returncode == 0
        assert quipu(node, "queue", "delete", client.filled(2), "--yes").returncode == 0
        client.channel.queue_delete(client.filled(4))
        assert has_counted("purged", 1) and has_counted("deleted", 6)
        client.filled(8, expires=3000)
        client.wait(lambda: has_counted("deleted", 14), "x-expires counts nothing")


def test_a_request_quota_slows_a_client(tmp_path):
    def is_throttled():
        return re.search(r'^quipu_throttled_seconds_total\{traffic="requests"\} [0.]*[1-9]', read(node, "/metrics"), re.MULTILINE)

    def publish():
        client.publish(queue, *range(20))
        client.sync()
        return is_throttled()

    with started(tmp_path) as (node, port), Client(port) as client:
        queue = client.queue()
        assert not publish()
        assert quipu(node, "quota", "set", "--default", "--requests", "0.1%").returncode == 0
        client.wait(publish, "no request was delayed")


@pytest.mark.parametrize("durable", [True, False])
def test_a_throttled_consumer_does_not_delay_its_rivals(tmp_path, durable):
    with started(tmp_path) as (node, port), Client(port) as fast:
        assert quipu(node, "quota", "set", "slow", "--fetch", "1kB").returncode == 0
        with Client(port, client_properties={"connection_name": "slow"}) as slow:
            fast.channel.queue_declare("jobs", durable=durable, auto_delete=not durable)
            throttled = slow.consume("jobs", auto_ack=True)
            fast.publish("jobs", "x" * 500_000)
            slow.receive(throttled, 1)
            inbox = fast.consume("jobs", auto_ack=True)
            fast.publish("jobs", "a")
            assert bodies(fast.receive(inbox, 1)) == ["a"]


def test_a_full_disk_blocks_publishers_until_there_is_space(tmp_path):
    def publish():
        client.publish("jobs", "x" * 500_000)
        published.append(True)
        return events

    def free_space():
        try:
            brokers.eventually(lambda: "\nquipu_amqp_blocked_connections 1" in read(node, "/metrics"), "no connection is blocked", 60)
        finally:
            other_file.unlink()

    program, events, published = brokers.on_small_disk(tmp_path, 800), [], []
    with started(tmp_path, program=program) as (node, port), Client(port) as client, ThreadPoolExecutor() as pool:
        other_file = pathlib.Path(f"/proc/{node.process.pid}/root{tmp_path}/data/other")
        other_file.write_bytes(bytes(550_000_000))
        client.queue("jobs")
        client.connection.add_on_connection_blocked_callback(lambda _, frame: events.append(frame.method.reason))
        client.connection.add_on_connection_unblocked_callback(lambda *_: events.append("unblocked"))
        # pika calls no callback while its write waits.
        freeing = pool.submit(free_space)
        client.wait(publish, "the publisher was not blocked", 60)
        freeing.result()
        client.wait(lambda: events[-1] == "unblocked", "the publisher stays blocked", 60)
        assert "low on disk" in events
        client.wait_for_count("jobs", len(published))


def discarded(node):
    found = re.findall(r'^quipu_amqp_discarded_messages_total\{reason="(\w+)"} (\d+)', read(node, "/metrics"), re.MULTILINE)
    return {reason: int(count) for reason, count in found if count != "0"}


@pytest.mark.parametrize("volatile", [False, True], ids=["replicated", "volatile"])
def test_each_discarded_message_is_counted_with_its_reason(tmp_path, volatile):
    with started(tmp_path, "--log", "info") as (node, port), Client(port, volatile) as client:
        client.publish("nowhere", "lost")
        client.publish("nowhere", "returned", mandatory=True)
        client.publish(client.queue(message_ttl=50), *range(2))
        client.publish(client.queue(max_length=1), *range(4))
        client.publish(client.queue(max_length=1, overflow="reject-publish"), *range(5))
        client.publish(client.queue("circle", message_ttl=50, dead_letter_exchange=""), *range(7))
        client.channel.basic_reject(client.get(client.filled(1), auto_ack=False).method.delivery_tag, requeue=False)
        client.channel.queue_purge(client.filled(5))
        client.channel.queue_delete(client.filled(6))
        expected = {"unroutable": 1, "expired": 2, "maxlen": 3, "refused": 4, "cycle": 7, "rejected": 1, "purged": 5, "deleted": 6}
        client.wait(lambda: discarded(node) == expected, lambda: discarded(node))
        assert (tmp_path / "log").read_text().count("AMQP messages are discarded") == len(expected)


def test_a_stalled_subscriber_ends_and_fails_nobody_else(tmp_path):
    with started(tmp_path, "--memory", "128MiB") as (node, port), Client(port) as client, Client(port) as stalled:
        exchange, orders = client.exchange("fanout"), client.queue(queue_type="quorum")
        client.channel.queue_bind(orders, exchange)
        full, reply = stalled.temporary(exchange), client.temporary()
        stalled.channel.basic_qos(prefetch_count=1)
        stalled.consume(full)
        client.channel.confirm_delivery()
        client.publish(reply, "r" * 100_000)
        client.publish("", *["x" * 100_000] * 200, exchange=exchange, mandatory=True)
        assert client.status(orders).message_count == 200
        assert len(client.get(reply).body) == 100_000
        with stalled.refused(406, "--memory"):
            stalled.wait(lambda: False, "the subscriber continues")
        assert not stalled.has_queue(full)
        assert discarded(node)["memory"] > 100
        log = (tmp_path / "log").read_text()
        assert log.count("AMQP messages are lost") == 1 and full not in log


def test_the_management_routes_have_rabbitmqs_form(tmp_path):
    with started(tmp_path) as (node, port), Client(port) as client:
        declare(client)

        def fields(path, *names):
            answer = json.loads(read(node, f"/api/{path}"))
            return [tuple(it[name] for name in names) for it in (answer if isinstance(answer, list) else [answer])]

        totals = {"messages": 3, "messages_ready": 3, "messages_unacknowledged": 0}
        assert fields("overview", "product_name", "queue_totals") == [("Quipu", totals)]
        assert fields("vhosts", "name") == [("/",)]
        assert fields("queues", "name", "type", "durable", "arguments") == [("jobs", "classic", True, {"x-message-ttl": 600_000})]
        for path in ["exchanges", "exchanges/%2F", "exchanges/%2F/%3Corders%3E"]:
            assert ("<orders>", "topic") in fields(path, "name", "type")
        assert fields("exchanges/%2F/amq.default", "name") == [("",)]
        for path in ["bindings", "bindings/%2F", "queues/%2F/jobs/bindings"]:
            assert fields(path, "source", "routing_key", "destination") == [("", "jobs", "jobs"), ("<orders>", "eu.#", "jobs")]
        assert fields("health/checks/alarms", "status") == [("ok",)]
        for path in ["exchanges/%2F/missing", "queues/%2F/missing/bindings", "bindings/missing"]:
            with pytest.raises(urllib.error.HTTPError, match="404"):
                read(node, f"/api/{path}")
