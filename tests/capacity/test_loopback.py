"""Short runs against nodes on loopback. No test needs a fast machine."""

import argparse
import contextlib
import json
import os
import pathlib
import signal
import subprocess
import tempfile
import time
import unittest
from collections.abc import Iterator

import clusters
import nodes
from client import Client

BENCH = pathlib.Path(__file__).resolve().parents[2] / "benches/capacity"
QUIPU = pathlib.Path(os.environ["QUIPU"])
SHORT = [
    "--p99=20000", "--hardware=a test machine", "--partitions=3", "--producers=2", "--batch=2",
    "--size=100", "--seconds=1", "--warm-up=0.5", "--start-rate=200", "--max-rate=400",
]  # fmt: skip


def addresses() -> Iterator[str]:
    if first := os.environ.get("QUIPU_FIRST_PORT"):
        return clusters.free_addresses(int(first))
    return (f"127.0.0.1:{port}" for port in iter(nodes.free_port, None))


class Loopback(unittest.TestCase):
    def prepare(self, count: int) -> None:
        stack, data = self.enterContext(contextlib.ExitStack()), pathlib.Path(tempfile.gettempdir())
        setup = clusters.Setup(count, 0, 0, 0)
        self.cluster = clusters.Cluster(stack, "Quipu", setup, data, addresses())
        self.out = self.cluster.folder / "result"
        self.command = [BENCH / "run", ",".join(self.cluster.clients), *SHORT, f"--out={self.out}"]

    def start(self, count: int) -> None:
        self.prepare(count)
        self.cluster.start_quipu(QUIPU)

    def bench(self, *flags: str, password: str = "") -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [*self.command, *flags], env=os.environ | {"QUIPU_PASSWORD": password},
            capture_output=True, text=True, timeout=300,
        )  # fmt: skip

    def topic(self, *words: str) -> str:
        return self.cluster.run(QUIPU, "topic", *words, "--broker", self.cluster.inner[0])

    def assert_measured(self, done: subprocess.CompletedProcess[str]) -> None:
        """A busy machine may fail each step, but it stores each record."""
        self.assertIn("wrote", done.stderr)
        result = json.loads(self.out.with_suffix(".json").read_text())
        self.assertEqual(done.returncode, 0 if result["conclusion"]["rate"] else 1)
        offsets = result["offsets"]
        self.assertEqual(offsets["stored"], offsets["acknowledged"])
        # The lead-in adds a tenth, and each connection rounds to whole batches.
        planned = 1.1 * (200 * 0.5 + sum(it["rate"] for it in result["steps"]))
        self.assertAlmostEqual(offsets["stored"], planned, delta=12 * (len(result["steps"]) + 1))

    def assert_error(self, done: subprocess.CompletedProcess[str], text: str) -> None:
        self.assertNotEqual(done.returncode, 0)
        self.assertIn(text, done.stderr)
        self.assertNotIn("Traceback", done.stderr)

    def test_three_nodes(self) -> None:
        self.start(3)
        self.topic("create", "capacity-of-others")
        done = self.bench()
        self.assert_measured(done)
        self.assertIn("syncs each write", done.stdout)
        self.assertEqual(self.out.with_suffix(".md").read_text(), done.stdout)
        chart = self.cluster.run(BENCH / "chart", *[self.out.with_suffix(".json")] * 2)
        self.assertEqual(chart.count("3; a test machine"), 2)
        self.assertEqual(self.out.with_suffix(".svg").read_text().count("3; a test machine"), 1)
        self.assertRegex(self.topic("list"), "capacity-of-others")
        self.assertEqual(self.topic("list").count("capacity-"), 1)

    def test_ctrl_c_deletes_the_topic(self) -> None:
        self.start(1)
        command = [*self.command, "--replicas=1", "--warm-up=600"]
        with subprocess.Popen(command, stderr=subprocess.PIPE, text=True, process_group=0) as run:
            try:
                assert run.stderr
                next(it for it in run.stderr if it.startswith("warm-up"))
                self.assertIn("capacity-", self.topic("list"))
            finally:
                os.killpg(run.pid, signal.SIGINT)
            self.assertEqual(run.wait(60), 130)
        self.assertNotIn("capacity-", self.topic("list"))

    def test_a_pause_counts_for_each_record_that_was_planned_in_it(self) -> None:
        self.start(1)
        options = argparse.Namespace(
            brokers=self.cluster.clients[0], partitions=1, replicas=1, producers=1, size=10,
            batch=1, tls=False, ca="", user="", mechanism="", config=[],
        )  # fmt: skip
        client = Client(options, "paused", "")
        client.create()
        # The five requests in flight are few. The others are sent late, or without a grace never.
        for grace in ["-grace=1m", "-grace=1ms"]:
            with client.started("-requests=500", "-duration=4s", grace, "paced") as load:
                assert load.stdout
                self.assertEqual(load.stdout.readline(), "start\n")
                os.kill(self.cluster.brokers[0], signal.SIGSTOP)
                self.assertEqual(load.stdout.readline(), "end\n")
                time.sleep(0.1)
                os.kill(self.cluster.brokers[0], signal.SIGCONT)
                figures = json.loads(load.stdout.readline())
            self.assertGreater(figures["p50 ms"], 1000, grace)
            self.assertLess(figures["records/s"], 250, grace)

    def test_refusals_of_the_cluster(self) -> None:
        self.start(1)
        self.assert_error(self.bench(), "the brokers are only 1")
        self.assert_error(self.bench("--replicas=1", "--config=no.such=1"), "no.such")
        small = ["--replicas=1", "--config=max.message.bytes=1024", "--size=2000"]
        self.assert_error(self.bench(*small), "MESSAGE_TOO_LARGE")
        self.assertNotIn("capacity-", self.topic("list"))

    def test_bad_input(self) -> None:
        self.prepare(1)
        for flag, text in [
            ("--p99=nan", "must be between"), ("--batch=0", "must be between"),
            ("--start-rate=1", "needs 100 batches"), ("--user=ada", "needs a password"),
            (f"--out={self.out}/missing/x", "cannot write"), ("--replicas=1", "cannot connect"),
        ]:  # fmt: skip
            self.assert_error(self.bench(flag), text)
        self.command.pop(1)
        self.assert_error(self.bench(), "required: HOST:PORT")
        self.assert_error(self.bench("127.0.0.1"), "use HOST:PORT")

    def test_tls_and_scram(self) -> None:
        self.prepare(1)
        cluster, password = self.cluster, "a password of this test"
        certs, file = cluster.folder / "certs", cluster.folder / "password"
        file.write_text(f"{password}\n")
        cluster.run(QUIPU, "cert", "init", certs, "--node=127.0.0.1")
        cluster.start([[
            QUIPU, "server", "--node-id=1", f"--voters=1@{cluster.inner[0]}",
            f"--data-dir={cluster.folder}/data", f"--certs-dir={certs}/nodes/127.0.0.1",
            f"--admin-password-file={file}", f"--kafka-listen={cluster.clients[0]}",
            f"--grpc-listen={cluster.inner[0]}", f"--http-listen={cluster.http[0]}",
        ]])  # fmt: skip
        admin = [f"--broker={cluster.inner[0]}", f"--certs-dir={certs}/users/admin"]
        cluster.run(QUIPU, "cluster", "status", "--wait=1m", *admin)
        self.command += ["--replicas=1", "--user=admin"]
        self.assert_error(self.bench("--tls", password=password), "certificate")
        self.command.append(f"--ca={certs}/ca.crt")
        self.assert_error(self.bench(password="wrong"), "SASL_AUTHENTICATION_FAILED")
        for flags, variable in [
            ([], password), (["--mechanism=SCRAM-SHA-256", f"--password-file={file}"], "wrong"),
        ]:  # fmt: skip
            done = self.bench(*flags, password=variable)
            self.assert_measured(done)
            files = [it.read_text() for it in cluster.folder.glob("result.*")]
            self.assertNotIn(password, "".join([done.stdout, done.stderr, *files]))
        cluster.run(QUIPU, "user", "create", "ada", f"--new-password-file={file}", *admin)
        cluster.run(QUIPU, "acl", "allow", "ada", "--create", "--topic=capacity-*", *admin)
        self.assert_error(self.bench("--user=ada", password=password), "Allow the user")
        self.assertNotIn("capacity-", cluster.run(QUIPU, "topic", "list", *admin))
