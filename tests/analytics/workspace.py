"""A cluster and a working directory, in which a test runs commands as a user does."""

import contextlib
import os
import pathlib
import shutil
import subprocess
import tempfile

import pyarrow as pa
from checks import require
from nodes import Cluster

TIMEOUT = 300
# The programs are too short for the optimizing compiler to pay off.
SPARK_SETTINGS = {"SPARK_SUBMIT_OPTS": "-XX:+UseSerialGC -XX:TieredStopAtLevel=1", "SPARK_LOCAL_IP": "127.0.0.1"}


class Workspace(contextlib.ExitStack):
    """Ends all its processes on exit. After a failure, it keeps the directory and the logs."""

    def __init__(self, binary, size=1, flags=()):
        super().__init__()
        self.directory = pathlib.Path(tempfile.mkdtemp(prefix="quipu-analytics-"))
        self.cluster = self.enter_context(contextlib.closing(Cluster(binary, lambda _: flags, size=size)))
        self.push(self.clean_up)
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("AWS_", "QUIPU_"))}
        self.environment = {**inherited, **SPARK_SETTINGS, "QUIPU_BROKER": self.cluster.grpc}

    def clean_up(self, failure, *_):
        if not failure:
            shutil.rmtree(self.directory)
            return
        for number, node in self.cluster.nodes.items():
            shutil.copy(node.data / "log", self.directory / f"node-{number}.log")
        print(f"kept for inspection: {self.directory}")

    def run(self, *command, input=b""):
        """Runs a command, which must succeed. Returns its standard output."""
        done = subprocess.run(command, input=input, capture_output=True, cwd=self.directory, env=self.environment, timeout=TIMEOUT)
        require(done.returncode == 0, f"{done.stderr.decode(errors='replace')}\n{command[0]} ended with {done.returncode}")
        return done.stdout

    def start(self, name, *command, stdin=subprocess.DEVNULL):
        """Starts a command that appends its output to NAME.out and its errors to NAME.log."""
        with open(self.directory / f"{name}.out", "ab") as out, open(self.directory / f"{name}.log", "ab") as log:
            process = subprocess.Popen(command, stdin=stdin, stdout=out, stderr=log, cwd=self.directory, env=self.environment)
        process.name = name
        self.callback(kill, process)
        return process

    def log(self, process):
        return f"{(self.directory / f'{process.name}.log').read_text(errors='replace')}\n{process.name}: status {process.poll()}"

    def finish(self, process):
        """Waits for a started command, which must succeed. Returns its standard output."""
        require(process.wait(TIMEOUT) == 0, self.log(process))
        return (self.directory / f"{process.name}.out").read_bytes()

    def consume(self, topic, *options):
        return pa.ipc.open_stream(self.run("quipu", "consume", topic, "--format", "arrow", *options)).read_all()


def kill(process):
    process.kill()
    process.wait()
