"""Starts the cluster and the source of its mirror, and creates what the steady loads use."""

import load_sqs
import nodes
from checks import require
from nodes import Node, eventually, free_port
from web import Web

FRONTS = ["amqp", "sqs", "redis", "schema"]
# A small budget fills the caches early.
FLAGS = [
    "--memory",
    "64MiB",
    "--console",
    "full",
    "--kafka-auto-create-topics",
    "false",
]
# No reader falls this far behind, even if the whole machine stops for some minutes.
RETENTION_SECONDS = 720
SEGMENTS = ["segment.bytes=131072", "segment.ms=60000"]
SHORT = [*SEGMENTS, f"retention.ms={RETENTION_SECONDS * 1000}"]
TIERED = [*SHORT, "remote.storage.enable=true", "local.retention.ms=20000"]
TOPICS = {
    "kafka": (3, TIERED),
    "transactions": (2, TIERED),
    "grpc": (2, SHORT),
    "http": (1, SHORT),
    "evicted": (1, TIERED),
}
SETUP_TIMEOUT = 180

# The suite holds its ports for hours, so it stays in a small part of the shared range.
nodes.PORTS = range(21_000, 22_000)


def configs(settings):
    return [f"--config={it}" for it in settings]


class Stage(nodes.Cluster):
    """Keeps the files of each node in `directory/NAME`."""

    def __init__(self, binary, directory):
        self.binary, self.directory, self.nodes = binary, directory, {}
        self.ports = {
            name: [free_port() for _ in range(3)]
            for name in ["kafka", "grpc", "http", *FRONTS]
        }
        voters = ",".join(
            f"{index + 1}@127.0.0.1:{port}"
            for index, port in enumerate(self.ports["grpc"])
        )
        for index in range(3):
            name, own = (
                str(index + 1),
                {it: ports[index] for it, ports in self.ports.items()},
            )
            fronts = [f"--{it}-listen=127.0.0.1:{own.pop(it)}" for it in FRONTS]
            arguments = [
                "server",
                "--node-id",
                name,
                "--voters",
                voters,
                *fronts,
                *FLAGS,
            ]
            self.nodes[name] = Node(
                binary, directory / name, arguments=arguments, **own
            )
        self.grpc = ",".join(node.grpc for node in self.nodes.values())
        self.ports["source"] = [free_port()]
        arguments = ["server", "--node-id", "1", *FLAGS]
        self.source = Node(
            binary,
            directory / "source",
            arguments=arguments,
            kafka=self.ports["source"][0],
        )
        self.all = self.nodes | {"source": self.source}

    def ok(self, *arguments):
        done = self.quipu(*arguments)
        require(done.returncode == 0, f"quipu {arguments}: {done.stdout}{done.stderr}")

    def start(self):
        for node in self.all.values():
            node.spawn()
        for node in self.all.values():
            node.wait()
        eventually(
            lambda: self.quipu("cluster", "status").returncode == 0,
            "the cluster is not healthy",
            SETUP_TIMEOUT,
            1,
        )
        (self.directory / "bucket").mkdir()
        bucket = [
            f"bucket.url=file://{self.directory}/bucket",
            "restore.interval.ms=60000",
            "restore.window.ms=180000",
        ]
        self.ok("cluster", "config", *(f"--set=quipu.{it}" for it in bucket))
        for name, (partitions, settings) in TOPICS.items():
            self.ok(
                "topic",
                "create",
                name,
                f"--partitions={partitions}",
                *configs(settings),
            )
        self.create_queues()
        with Web(self.source.http) as web:
            web.call(
                "POST",
                "/api/v1/topics",
                {
                    "name": "mirror",
                    "partitions": 2,
                    "config": dict(it.split("=") for it in SHORT),
                },
            )
        self.ok(
            "mirror", "create", "soak", "--source", self.source.bootstrap, "--no-wait"
        )

    def create_queues(self):
        definitions = self.directory / "definitions.json"
        definitions.write_text(
            '{"queues": [{"name": "amqp", "vhost": "/", "durable": true, "auto_delete": false, "arguments": {}}]}'
        )
        self.ok("amqp", "import", definitions)
        self.ok("topic", "alter", "amqp", *configs(SHORT), "--yes")
        with Web(self.ports["sqs"][0]) as web:
            load_sqs.call(
                web,
                "CreateQueue",
                QueueName="sqs",
                Attributes={"MessageRetentionPeriod": str(RETENTION_SECONDS)},
            )
        self.ok("topic", "alter", "sqs", *configs(SEGMENTS), "--yes")
        stream = [
            "redis.stream.enable=true",
            "message.timestamp.type=LogAppendTime",
            *SEGMENTS,
        ]
        self.ok("topic", "create", "stream", "--partitions=1", *configs(stream))

    def close(self):
        for node in self.all.values():
            if node.process:
                node.kill()
