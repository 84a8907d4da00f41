"""Runs applications against a cluster, and checks their output."""

import collections
import contextlib
import pathlib
import shutil
import subprocess
import tempfile

import kills
from checks import require
from nodes import Cluster, eventually
from programs import CACHE, SMALL_JVM, java_project

HERE = pathlib.Path(__file__).resolve().parent
TIMEOUT = 240


def java(project, artifact):
    """Compiles a project. Returns the version of an artifact, and the command without a class."""
    _, class_path = java_project(HERE / project)
    (jar,) = (CACHE / project / "lib").glob(f"{artifact}-*.jar")
    options = ["-Xmx512m", "-Dorg.slf4j.simpleLogger.showDateTime=true", "-cp", class_path]
    return jar.stem.removeprefix(f"{artifact}-"), [*SMALL_JVM, *options]


def require_same(found, wanted):
    """Requires the same values equally often, in any order."""
    found, wanted = collections.Counter(found), collections.Counter(wanted)
    missing, surplus = list(wanted - found), list(found - wanted)
    require(found == wanted, f"{len(missing)} values are missing: {missing[:10]}; {len(surplus)} are extra: {surplus[:10]}")


class Site(contextlib.ExitStack):
    """A cluster with applications that write to the topic `output`. A failure keeps all logs."""

    def __init__(self, binary, output, size=3):
        super().__init__()
        self.output, self.processes = output, {}
        self.files = pathlib.Path(tempfile.mkdtemp(prefix="quipu-transactions-"))
        self.cluster = self.enter_context(contextlib.closing(Cluster(binary, size=size)))
        self.push(self.clean_up)
        self.cluster.new_topic(output, 3)

    def clean_up(self, failure, *_):
        for name in list(self.processes):
            self.kill(name)
        if failure:
            for number, node in self.cluster.nodes.items():
                shutil.copy(node.data / "log", self.files / f"node-{number}.log")
            print(f"kept for inspection: {self.files}")
        else:
            shutil.rmtree(self.files)

    def start(self, name, command):
        if command[0] == "java":
            # A killed JVM does not delete the native libraries that it has unpacked.
            command = ["java", f"-Djava.io.tmpdir={self.files}", *command[1:]]
        with open(self.files / f"{name}.log", "a") as log:
            self.processes[name] = subprocess.Popen(command, stdout=log, stderr=log)

    def kill(self, name):
        process = self.processes.pop(name)
        process.kill()
        process.wait()

    def log(self, name):
        return (self.files / f"{name}.log").read_text(errors="replace")

    def feed(self, topic, line=str):
        """Creates a topic and returns a running writer."""
        self.cluster.new_topic(topic, 3)
        writer = kills.Writer(self.cluster, topic, line)
        self.callback(writer.ends.set)
        return writer

    def values(self, topic, *flags):
        return [value for _, _, value in self.cluster.records(topic, "--skip-open-transactions", *flags)]

    def wait_until(self, condition, what):
        def holds():
            for name, process in self.processes.items():
                if process.poll() is not None:
                    raise AssertionError(f"{name} has ended: {self.log(name)[-3000:]}")
            return condition()

        return eventually(holds, what, TIMEOUT, interval=0.5)

    def wait_for_output(self, count, what):
        self.wait_until(lambda: len(self.values(self.output)) >= count, f"the output is incomplete {what}")

    def count_aborted(self):
        """Returns the number of aborted output records. No transaction may be open."""
        return len(self.values(self.output, "--isolation", "uncommitted")) - len(self.values(self.output))
