"""Runs the commands of the page, with Kafka's scripts and `quipu` on the PATH."""

import contextlib
import functools
import os
import pathlib
import re
import signal
import subprocess
import textwrap

from checks import report
from programs import CACHE, SMALL_JVM, jars

HERE = pathlib.Path(__file__).resolve().parent
TIMEOUT = 180
# The Maven project and the class behind each script of Kafka's distribution.
SCRIPTS = {
    "kafka-storage.sh": ("kafka", "kafka.tools.StorageTool"),
    "kafka-server-start.sh": ("kafka", "kafka.Kafka"),
    "kafka-configs.sh": ("kafka", "org.apache.kafka.tools.ConfigCommand"),
    "kafka-consumer-groups.sh": ("kafka", "org.apache.kafka.tools.consumer.group.ConsumerGroupCommand"),
    "kafka-console-consumer.sh": ("kafka", "org.apache.kafka.tools.consumer.ConsoleConsumer"),
    "connect-mirror-maker.sh": ("mirror", "org.apache.kafka.connect.mirror.MirrorMaker"),
}


@functools.cache
def libraries(project):
    return jars(HERE / project / "pom.xml", CACHE / f"migration-{project}")[1]


def expect(text, holds):
    report("ok" if holds else "FAILED", text)


class Terminal:
    """A shell in a directory. `addresses` replaces those of the page."""

    def __init__(self, folder, binary, grpc, addresses, page):
        self.folder, self.addresses = folder, addresses
        self.unused = [textwrap.dedent(block) for block in re.findall(r"```\w+\n(.*?) *```", page, re.DOTALL)]
        self.blocks = list(self.unused)
        scripts = folder / "bin"
        scripts.mkdir()
        (scripts / "quipu").symlink_to(binary)
        needed = {name: script for name, script in SCRIPTS.items() if script[0] == "kafka" or name in page}
        java = " ".join([*SMALL_JVM, "-Xmx512m", "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"])
        for name, (project, main) in needed.items():
            (scripts / name).write_text(f"#!/bin/sh\nexec {java} -cp '{libraries(project)}/*' {main} \"$@\"\n")
            (scripts / name).chmod(0o755)
        self.environment = {**os.environ, "PATH": f"{scripts}:{os.environ['PATH']}", "QUIPU_BROKER": grpc}

    def block(self, words):
        """Returns the one block of the page that contains the words."""
        [text] = [block for block in self.blocks if words in block]
        self.unused = [block for block in self.unused if block != text]
        for documented, actual in self.addresses.items():
            text = text.replace(documented, actual)
        return text

    def run(self, commands):
        """Returns the output of commands, all of which must succeed."""
        shell = ["bash", "-e", "-c", commands]
        done = subprocess.run(shell, cwd=self.folder, env=self.environment, capture_output=True, text=True, timeout=TIMEOUT)
        assert done.returncode == 0, f"{commands}: {done.stdout}{done.stderr}"
        return done.stdout

    @contextlib.contextmanager
    def running(self, command, name, end=signal.SIGTERM, **variables):
        """Runs a server, and stops it with the signal `end`. Its output goes to the file `name`.log."""
        with open(self.folder / f"{name}.log", "a") as log:
            server = subprocess.Popen(
                ["bash", "-c", command],
                cwd=self.folder,
                env=self.environment | variables,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        try:
            yield
            assert server.poll() is None, f"{name} has ended: see {log.name}"
            os.killpg(server.pid, end)
            server.wait(TIMEOUT)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(server.pid, signal.SIGKILL)
            server.wait()
