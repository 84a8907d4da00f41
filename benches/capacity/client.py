"""Runs the light client on one topic of a cluster, and describes the client's machine."""

import argparse
import contextlib
import json
import os
import pathlib
import platform
import re
import subprocess
import time
from collections.abc import Iterator
from typing import Any

import machine
from clusters import program
from search import Step

DELETE_SECONDS = 30
RIGHTS = "Allow the user Create, Write, Delete and DescribeConfigs on the topics capacity-*."


class Failure(Exception):
    """An error whose text is enough for the user."""


def hardware() -> str:
    names = re.findall(r"^model name\s*: (.*)", pathlib.Path("/proc/cpuinfo").read_text(), re.M)
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    return (
        f"{len(os.sched_getaffinity(0))} cores of {names[0] if names else platform.machine()}, "
        f"{memory:.0f} GiB, {platform.system()} {platform.release()}"
    )


def link_mbit(interface: str) -> int | None:
    """Loopback and most virtual interfaces report no speed."""
    with contextlib.suppress(OSError, ValueError):
        return max(0, int(pathlib.Path(f"/sys/class/net/{interface}/speed").read_text())) or None
    return None


class Client:
    def __init__(self, options: argparse.Namespace, topic: str, password: str) -> None:
        self.options, self.topic = options, topic
        self.environment = os.environ | {"QUIPU_PASSWORD": password}
        same = ["partitions", "replicas", "producers", "size", "batch", "ca", "user", "mechanism"]
        self.command = [
            str(program("light")), f"-broker={options.brokers}", f"-topic={topic}",
            f"-tls={options.tls}", *(f"-{name}={getattr(options, name)}" for name in same),
        ]  # fmt: skip

    @contextlib.contextmanager
    def started(self, *words: str, patience: float = 0) -> Iterator[subprocess.Popen[str]]:
        """Ctrl-C does not reach the process. After an exception, it has `patience` seconds left."""
        with subprocess.Popen(
            [*self.command, *words], env=self.environment, process_group=0, errors="replace",
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
        ) as process:  # fmt: skip
            try:
                yield process
            finally:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(patience)
                process.kill()

    def call(self, purpose: str, *words: str, patience: float = 0, timeout: float = 300) -> Any:
        with self.started(*words, patience=patience) as process:
            try:
                output, errors = process.communicate(timeout=timeout)
            except subprocess.TimeoutExpired:
                raise Failure(f"cannot {purpose}: no answer in {timeout} s") from None
        if process.returncode:
            raise Failure(f"cannot {purpose}: {cause_in(errors)}")
        return json.loads(output or "null")

    def brokers(self) -> list[dict[str, Any]]:
        hint = "check that these are Kafka ports, and --tls, --ca and --user"
        purpose = f"connect to {self.options.brokers} ({hint})"
        return sorted(self.call(purpose, "brokers", timeout=20), key=lambda it: it["id"])

    def create(self) -> None:
        # A deletion must not overtake the creation.
        self.call("create the topic", "create", *self.options.config, patience=5)

    def check_rights(self) -> None:
        """A user who may only create topics is refused here, before there is one to leave."""
        self.delete("run the benchmark")

    def delete(self, purpose: str = "") -> None:
        try:
            self.call(purpose or f"delete the topic {self.topic}", "delete", timeout=DELETE_SECONDS)
        except Failure as error:
            if "UNKNOWN_TOPIC_OR_PARTITION" not in str(error):
                raise

    def step(self, rate: int, seconds: float, link: float | None) -> Step:
        flags = [f"-requests={rate / self.options.batch}", f"-duration={seconds:f}s"]
        with self.started(*flags, f"-grace={self.options.p99:f}ms", "paced") as process:
            assert process.stdout and process.stderr
            meters, output = [], ""
            for line in process.stdout:
                if line.startswith("{"):
                    output = line
                else:
                    used = machine.process_seconds(process.pid)
                    meters.append((time.monotonic(), used, machine.busy_seconds()))
            if process.wait():
                cause = cause_in(process.stderr.read())
                raise Failure(f"cannot produce {rate:,} records/s: {cause}")
        step: Step = {"rate": rate} | json.loads(output)
        elapsed, own, busy = (after - before for before, after in zip(*meters, strict=True))
        return step | {
            # One connection cannot use much more than one core.
            "client share": own / elapsed / min(step["cores"], step["connections"]),
            "machine share": min(1, busy / elapsed / (os.cpu_count() or 1)),
            "link share": step["Mbit/s"] / link if link else None,
        }


def cause_in(log: str) -> str:
    cause = re.sub(r"^[\d/]+ [\d:]+ ", "", log.strip()) or "the client was killed"
    return f"{cause} {RIGHTS}" if "TOPIC_AUTHORIZATION_FAILED" in cause else cause
