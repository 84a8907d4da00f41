"""Installs the programs, and starts Quipu or RabbitMQ on loopback with temporary directories."""

import contextlib
import dataclasses
import os
import pathlib
import secrets
import signal
import socket
import subprocess
import sys
import tempfile

sys.path.append(str(pathlib.Path(__file__).resolve().parent.parent / "interop"))
from nodes import START_TIMEOUT, Cluster, Node, eventually, free_port

HERE = pathlib.Path(__file__).resolve().parent
ROOT = HERE.parent.parent
CACHE = pathlib.Path(os.environ.get("QUIPU_AMQP_CACHE", pathlib.Path.home() / ".cache/quipu-amqp"))
PYTHON = CACHE / "python/bin/python"
COMMAND_TIMEOUT = 900
RABBITMQ_VERSION = "4.2.5"
# Without the first three options, idle schedulers spin and take the processor from the clients.
ERLANG_OPTIONS = "+sbwt none +sbwtdcpu none +sbwtdio none -kernel inet_dist_use_interface {127,0,0,1}"


@dataclasses.dataclass
class Broker:
    """One or more nodes. The dictionaries have the numbers of the nodes as keys."""

    ports: dict
    directory: pathlib.Path
    processes: dict
    # Only Quipu has these.
    grpc: str = ""
    cluster: Cluster | None = None

    def url(self, number=1):
        return f"amqp://guest:guest@127.0.0.1:{self.ports[number]}/"

    def settled_leader(self, queue):
        """Waits for the preferred leader. Another node can lead a new queue for some seconds."""
        leader = eventually(lambda: self.cluster.preferred_leader(queue), "the topic is unknown", START_TIMEOUT)

        def leads():
            if self.cluster.leaders(queue) == {0: leader}:
                return True
            # A node that the tests restart again and again would wait for minutes to lead.
            self.cluster.quipu("cluster", "transfer-leader", queue, "--partition", "0", "--to", str(leader))
            return False

        eventually(leads, "another node leads", START_TIMEOUT)
        return leader

    def is_empty(self, queue):
        lengths = self.cluster.query_json("queue", "describe", queue)
        return lengths and lengths["waiting"] == lengths["locked"] == lengths["unstored_dead"] == 0


def sh(*command, **options):
    return subprocess.run(command, check=True, timeout=COMMAND_TIMEOUT, **options)


def install_python():
    if not PYTHON.exists():
        sh(sys.executable, "-m", "venv", CACHE / "python")
    sh(PYTHON, "-m", "pip", "-q", "--disable-pip-version-check", "install", "-r", HERE / "requirements.txt")


def install_rabbitmq():
    script = f"source tests/tools.sh && conda_environment rabbitmq-server={RABBITMQ_VERSION}"
    return pathlib.Path(subprocess.check_output(["bash", "-c", script], cwd=ROOT, text=True).strip())


def class_path(project):
    """Downloads the dependencies of a Maven project in this directory."""
    file = CACHE / f"{project}.classpath"
    goal = ["dependency:build-classpath", f"-Dmdep.outputFile={file}"]
    sh("mvn", "-q", "-B", "-f", HERE / project / "pom.xml", *goal, stdout=sys.stderr)
    return file.read_text()


def flags(port):
    return ("--amqp-listen", f"127.0.0.1:{port}")


def on_small_disk(directory, megabytes):
    """Returns a program that starts Quipu with a small data directory. It needs root or user namespaces."""
    (directory / "data").mkdir()
    mount = f'mount -t tmpfs -o size={megabytes}m tmpfs {directory}/data && exec {os.environ["QUIPU"]} "$@"'
    program = directory / "small-disk"
    program.write_text(f"#!/bin/sh\nexec unshare --mount {'--map-root-user' * (os.geteuid() > 0)} sh -c '{mount}' sh \"$@\"\n")
    program.chmod(0o755)
    return program


@contextlib.contextmanager
def running(command, **options):
    """Runs a command in the background, and finally kills it with its children."""
    with subprocess.Popen(command, start_new_session=True, **options) as process:
        try:
            yield process
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def check_log(node):
    """A panic can end a single task, so that the node and most clients do not notice it."""
    _, panicked, rest = (node.data / "log").read_text(errors="replace").partition("panicked at")
    assert not panicked, f"a node panicked at{rest[:1000]}"


@contextlib.contextmanager
def quipu(size=1, flags=flags):
    ports = {number: free_port() for number in range(1, size + 1)}
    with contextlib.ExitStack() as stack:
        if size == 1:
            directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="quipu-amqp-"))
            node = Node(os.environ["QUIPU"], directory, arguments=("dev", *flags(ports[1])))
            node.spawn()
            stack.callback(node.close)
            node.wait()
            cluster, nodes, grpc = None, {1: node}, node.grpc
        else:
            cluster = Cluster(os.environ["QUIPU"], lambda number: flags(ports[number]), size)
            stack.callback(cluster.close)
            cluster.wait_until_healthy()
            directory, nodes, grpc = cluster.directory, cluster.nodes, cluster.grpc
        for node in nodes.values():
            stack.callback(check_log, node)
        yield Broker(ports, pathlib.Path(directory), {number: node.process for number, node in nodes.items()}, grpc, cluster)


def listens(process, port, log):
    assert process.poll() is None, f"{process.args[0]} ended: {log.read_text()[-2000:]}"
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextlib.contextmanager
def rabbitmq(size=1):
    """Runs RabbitMQ with its default settings and without plugins."""
    prefix = install_rabbitmq()
    ports, mapper_port = {number: free_port() for number in range(1, size + 1)}, free_port()
    with contextlib.ExitStack() as stack:
        directory = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="rabbitmq-")))
        (directory / ".erlang.cookie").write_text(secrets.token_hex(20))
        (directory / ".erlang.cookie").chmod(0o400)
        log = directory / "log"
        output = stack.enter_context(log.open("a"))
        shared = {"PATH": f"{prefix}/bin:{os.environ['PATH']}", "HOME": directory, "ERL_EPMD_PORT": str(mapper_port), "LANG": "C.UTF-8"}

        def start(command, **variables):
            return stack.enter_context(running(command, env=shared | variables, stdout=output, stderr=output))

        # RabbitMQ would otherwise start a port mapper that outlives it.
        mapper = start(["epmd", "-address", "127.0.0.1"])
        eventually(lambda: listens(mapper, mapper_port, log), "epmd did not start", START_TIMEOUT)
        peers = [f"cluster_formation.classic_config.nodes.{number} = rabbit{number}@localhost" for number in ports]
        processes = {}
        for number, port in ports.items():
            settings = directory / f"{number}.conf"
            settings.write_text("\n".join([f"listeners.tcp.1 = 127.0.0.1:{port}", *peers, ""]))
            processes[number] = start(
                [prefix / "lib/rabbitmq/sbin/rabbitmq-server"],
                RABBITMQ_NODENAME=f"rabbit{number}@localhost",
                RABBITMQ_DIST_PORT=str(free_port()),
                RABBITMQ_CONFIG_FILE=settings,
                RABBITMQ_ENABLED_PLUGINS_FILE=directory / f"{number}.plugins",
                RABBITMQ_MNESIA_BASE=directory / "data",
                RABBITMQ_LOG_BASE=directory,
                RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS=ERLANG_OPTIONS,
                # With this variable, the script replaces itself with the broker instead of forking.
                RUNNING_UNDER_SYSTEMD="true",
            )
        eventually(
            lambda: all(listens(processes[number], port, log) for number, port in ports.items()),
            "RabbitMQ did not start",
            START_TIMEOUT * size,
        )
        yield Broker(ports, directory, processes)


def start():
    """Runs the broker that $AMQP_BROKER names."""
    return {"quipu": quipu, "rabbitmq": rabbitmq}[os.environ.get("AMQP_BROKER", "quipu")]()
