"""The steps of docs/migrating.md, while Kafka and the nodes are killed."""

import collections
import contextlib
import json
import pathlib
import shlex
import shutil
import signal
import tempfile

from confluent_kafka.admin import AdminClient, NewPartitions

import applications
import checks
import logs
from nodes import Cluster, eventually, free_port
from programs import ROOT
from source import ABORTED, AFTER, BEFORE, DAY_MS, DURING, PROPERTIES, consume_until, fill
from standby import SCRAM, Standby
from standby import TOPIC as LEDGER
from terminal import TIMEOUT, Terminal, expect
from workload import TOPIC, produce

PAGE = (ROOT / "docs/migrating.md").read_text().split("\n## From Kafka\n")[1].split("\n## ")[0]
QUICK = """log.cleaner.backoff.ms=500
log.cleaner.dedupe.buffer.size=2000000
share.coordinator.state.topic.num.partitions=1
share.coordinator.state.topic.replication.factor=1
share.coordinator.state.topic.min.isr=1
group.share.min.heartbeat.interval.ms=500
group.share.heartbeat.interval.ms=500
transaction.abort.timed.out.transaction.cleanup.interval.ms=1000
"""
LINES = [f"a{number % 7} b{number % 31}" for number in range(300)]


class Migration:
    def __init__(self, terminal, cluster, kafka):
        self.terminal, self.cluster, self.kafka = terminal, cluster, kafka
        self.admin = AdminClient(logs.settings(kafka))
        _, self.streams = applications.java("streams", "kafka-streams")

    def running_kafka(self):
        return self.terminal.running("kafka-server-start.sh server.properties", "kafka", signal.SIGKILL)

    def count_words(self, bootstrap, name, lines):
        """Runs Kafka Streams without local state, until it has counted the lines."""
        words = collections.Counter(word for line in lines for word in line.split())
        wanted = [f"{word}={count}" for word, total in words.items() for count in range(1, total + 1)]
        java, *options = self.streams
        command = shlex.join([java, f"-Djava.io.tmpdir={self.terminal.folder}", *options, "WordCount", bootstrap, name, name])
        with self.terminal.running(command, name):
            eventually(lambda: set(wanted) <= set(logs.values(bootstrap, "counts")), "counts are missing", TIMEOUT, 1)
        return sorted(logs.values(bootstrap, "counts")) == sorted(wanted)

    def add_lines(self, bootstrap, lines):
        logs.write(logs.producer(bootstrap), "lines", [(None, line) for line in lines])

    def fill(self):
        fill(self.kafka)
        for topic in ["lines", "counts", "jobs"]:
            logs.create(self.kafka, topic)
        self.add_lines(self.kafka, LINES[:100])
        assert self.count_words(self.kafka, "streams-on-kafka", LINES[:100])
        self.add_lines(self.kafka, LINES[100:200])
        logs.configure(self.kafka, "group", "workers", "share.auto.offset.reset", "earliest")
        for job in ["first", "second"]:
            logs.write(logs.producer(self.kafka), "jobs", [(None, job)])
            assert logs.take_jobs(self.kafka, job) == [job]
        logs.fill_codecs(self.kafka)
        logs.fill_gaps(self.kafka)

    def create(self):
        # The standby's topic will lose records.
        commands = self.terminal.block("mirror create").replace("\n", f" --exclude-topics {LEDGER}\n")
        printed = self.terminal.run(commands)
        expect("the plan names a setting that is not copied", "min.insync.replicas=1" in printed)
        refused = self.cluster.quipu("produce", TOPIC, lines="x\n")
        expect(f"a mirrored topic refuses records: {refused.stderr.strip()}", refused.returncode and "mirror" in refused.stderr)

    def change_source(self):
        logs.write(logs.producer(self.kafka), "jobs", [(None, "waiting")])
        logs.create(self.kafka, "later")
        logs.write(logs.producer(self.kafka), "later", [("key", "value")])
        self.admin.create_partitions([NewPartitions("prices", 3)])["prices"].result(TIMEOUT)
        logs.configure(self.kafka, "topic", "codecs", "retention.ms", DAY_MS)

    def kill_leader(self, topic):
        """Kills the node that copies a topic, and waits until another one continues."""
        leader = eventually(lambda: self.cluster.leaders(topic).get(0), "there is no leader", TIMEOUT)
        self.cluster.kill(leader)
        count = len(self.cluster.records(topic))
        eventually(lambda: len(self.cluster.records(topic)) > count, "the copy did not continue", TIMEOUT, 0.5)
        self.cluster.wait_until_healthy()

    def promote(self):
        produce(self.kafka, DURING, ABORTED)
        consume_until(self.kafka, "billing", DURING)
        eventually(lambda: self.cluster.query_json("mirror", "status"), "the mirror keeps a problem", TIMEOUT, 0.5)
        self.terminal.run(self.terminal.block("mirror verify"))
        writer = logs.producer(self.kafka, {"transactional.id": "slow", "transaction.timeout.ms": 1000 * TIMEOUT})
        writer.init_transactions(TIMEOUT)
        writer.begin_transaction()
        logs.write(writer, "payments", [("slow", "open")])
        self.terminal.run("quipu mirror promote old --no-wait --yes")

        def waits():
            return "transaction" in str(json.loads(self.cluster.quipu("mirror", "status", "old", "--json").stdout)["waits_for"])

        eventually(waits, "the promotion does not wait for the open transaction", TIMEOUT, 0.5)
        for number in self.cluster.nodes:
            self.cluster.kill(number)
            self.cluster.nodes[number].spawn()
        writer.commit_transaction(TIMEOUT)
        self.cluster.wait_until_healthy()
        for words in ["--acls=false", "promote old --dry-run"]:
            self.terminal.run(self.terminal.block(words))
        promotion = self.terminal.block("promote old\n").strip()
        refusal = self.terminal.run(f"! {promotion} 2>&1")
        expect("a promotion that repeats finished jobs needs a confirmation", "workers gets again" in refusal and "--yes" in refusal)
        self.terminal.run(f"{promotion} --yes")

    def check_topics(self):
        logs.compare(self.kafka, self.cluster.bootstrap)
        topics = {topic["name"]: topic["config"] for topic in json.loads(self.terminal.run("quipu topic list --json"))}
        retentions = [int(topics[name]["retention.ms"]) for name in [TOPIC, "codecs", "payments"]]
        expect(f"own, changed and inherited settings follow: {retentions}", retentions == [90 * DAY_MS, DAY_MS, -1])
        expect("the type of the timestamps follows", topics["prices"]["message.timestamp.type"] == "LogAppendTime")

    def check_programs(self):
        logs.write(logs.producer(self.kafka), "payments", [("forgotten", "late")])
        quipu = self.cluster.bootstrap
        produce(quipu, AFTER, ABORTED)
        expect("a group without a lag reads exactly the new records", consume_until(quipu, "billing", AFTER) == [*AFTER])
        expect("a group with a lag skips and repeats nothing", consume_until(quipu, "audit", AFTER) == [*BEFORE, *DURING, *AFTER])
        # With each acknowledgement, Kafka stores the start offset from before it.
        jobs = logs.take_jobs(quipu, "waiting")
        expect(f"a share group continues at Kafka's start offset: {jobs}", jobs == ["second", "waiting"])
        self.add_lines(quipu, LINES[200:])
        expect("Kafka Streams restores its state, and counts each word once", self.count_words(quipu, "streams-on-quipu", LINES))

        def reports():
            return "after its promotion" in self.cluster.quipu("mirror", "status").stderr

        eventually(reports, "the status misses the late record", TIMEOUT, 1)
        self.terminal.run(self.terminal.block("fetch-late"))
        expect("the late record follows", logs.values(quipu, "payments").count("late") == 1)
        self.terminal.run(self.terminal.block("mirror delete"))


def run(binary, with_clients):
    folder = pathlib.Path(tempfile.mkdtemp(prefix="quipu-migration-"))
    print(f"the logs are in {folder} until all checks have passed", flush=True)
    kafka, controller, secure = (f"127.0.0.1:{free_port()}" for _ in range(3))
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(contextlib.closing(Cluster(binary)))
        for number, node in cluster.nodes.items():
            stack.callback(shutil.copy, node.data / "log", folder / f"node-{number}.log")
        terminal = Terminal(folder, binary, cluster.grpc, {"kafka-1:9092": kafka}, PAGE)
        standby = stack.enter_context(contextlib.closing(Standby(terminal, binary, kafka, secure)))
        properties = PROPERTIES.format(bootstrap=kafka, controller=controller) + QUICK + standby.properties(controller)
        (folder / "server.properties").write_text(properties)
        terminal.run(f"kafka-storage.sh format -t MigrationTestClusterIA -c server.properties {SCRAM}")
        migration = Migration(terminal, cluster, kafka)
        load = stack.enter_context(contextlib.ExitStack())
        with migration.running_kafka():
            migration.fill()
            standby.start()
            load.enter_context(logs.writing(kafka, "payments"))
            migration.create()
            migration.change_source()
            migration.kill_leader("payments")
        standby.truncate_source()
        with migration.running_kafka():
            standby.check_stop()
            migration.kill_leader("payments")
            load.close()
            migration.promote()
            migration.check_topics()
            if with_clients:
                logs.read_with_each_client(kafka, cluster)
            migration.check_programs()
        unused = terminal.unused + standby.terminal.unused
        expect(f"each command of the pages has run: {unused} remain", not unused)
    status = checks.summary()
    if not status:
        shutil.rmtree(folder)
    return status
