"""Starts and stops the brokers. Each is a separate process on loopback with a temporary data
directory."""

import os
import pathlib
import shutil
import socket
import subprocess
import time

from tools import sh

TIMEOUT = 180
# The start script in Debian's package. The wrapper in the PATH would change to another user.
RABBITMQ = pathlib.Path("/usr/lib/rabbitmq/bin/rabbitmq-server")
# The same JVM options as in Kafka's start script.
JVM = [
    "-Xms1G",
    "-Xmx1G",
    "-server",
    "-XX:+UseG1GC",
    "-XX:MaxGCPauseMillis=20",
    "-XX:InitiatingHeapOccupancyPercent=35",
    "-XX:+ExplicitGCInvokesConcurrent",
    "-Djava.awt.headless=true",
]
# Kafka's defaults, except for the replication factors, which must be 1 on a single node, and three
# delays that are not part of the measurement: the wait for more group members before the first
# rebalance, the wait for a share group's first assignment, and the minute before files of deleted
# topics are removed.
PROPERTIES = """process.roles=broker,controller
node.id=1
controller.quorum.voters=1@{controller}
listeners=PLAINTEXT://{bootstrap},CONTROLLER://{controller}
advertised.listeners=PLAINTEXT://{bootstrap}
controller.listener.names=CONTROLLER
log.dirs={data}
offsets.topic.replication.factor=1
transaction.state.log.replication.factor=1
transaction.state.log.min.isr=1
share.coordinator.state.topic.replication.factor=1
share.coordinator.state.topic.min.isr=1
group.initial.rebalance.delay.ms=0
group.share.min.heartbeat.interval.ms=500
group.share.heartbeat.interval.ms=500
log.segment.delete.delay.ms=1000
"""


def free_address():
    """Returns a loopback address with an unused port."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{probe.getsockname()[1]}"


class Broker:
    """A running broker process."""

    def __init__(self, name, folder, bootstrap, command):
        self.name, self.folder, self.bootstrap = name, folder, bootstrap
        self.log = folder / "log"
        with open(self.log, "w") as log:
            self.process = subprocess.Popen(command, stdout=log, stderr=log)
        try:
            self.wait()
        except BaseException:
            self.stop()
            raise

    def wait(self):
        """Waits until the broker accepts connections."""
        host, port = self.bootstrap.split(":")
        end = time.monotonic() + TIMEOUT
        while True:
            try:
                socket.create_connection((host, int(port)), timeout=1).close()
                return
            except OSError:
                if self.process.poll() is not None or time.monotonic() > end:
                    raise SystemExit(f"{self.name} did not start: {self.log.read_text()[-4000:]}")
                time.sleep(0.1)

    def cpu_seconds(self):
        """Returns the user and system processor time of the process in seconds."""
        stat = pathlib.Path(f"/proc/{self.process.pid}/stat").read_text()
        fields = stat.rsplit(") ", 1)[1].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def memory_mb(self, field):
        """Returns a memory field of /proc/PID/status in MB, such as `VmRSS` or `RssAnon`."""
        status = pathlib.Path(f"/proc/{self.process.pid}/status").read_text()
        line = next(line for line in status.splitlines() if line.startswith(field + ":"))
        return int(line.split()[1]) * 1024 / 1e6

    def stop(self):
        """Kills the broker and removes its data."""
        self.process.kill()
        self.process.wait()
        shutil.rmtree(self.folder)


def quipu(folder, binary):
    """Starts Quipu with its default settings."""
    folder.mkdir()
    bootstrap = free_address()
    command = [binary, "dev", "--data-dir", folder / "data", "--kafka-listen", bootstrap]
    return Broker("Quipu", folder, bootstrap, command + ["--grpc-listen", free_address(), "--http-listen", free_address()])


def kafka(folder, jars, settings=""):
    """Starts Kafka with broker and controller in one process. `settings` are further lines for its
    properties file."""
    folder.mkdir()
    bootstrap = free_address()
    properties = folder / "server.properties"
    properties.write_text(
        PROPERTIES.format(bootstrap=bootstrap, controller=free_address(), data=folder / "data") + settings
    )
    storage = ["java", "-cp", jars, "kafka.tools.StorageTool"]
    cluster = sh(*storage, "random-uuid").split()[-1]
    sh(*storage, "format", "-t", cluster, "-c", properties)
    return Broker("Kafka", folder, bootstrap, ["java", *JVM, "-cp", jars, "kafka.Kafka", properties])


def epmd(folder):
    """Starts Erlang's port mapper. Otherwise, RabbitMQ would start one that outlives it."""
    folder.mkdir()
    address = free_address()
    host, port = address.split(":")
    return Broker("epmd", folder, address, ["epmd", "-address", host, "-port", port])


def rabbitmq(folder, port_mapper):
    """Starts RabbitMQ with its default settings and without plugins."""
    folder.mkdir()
    address = free_address()
    (folder / "rabbitmq.conf").write_text(f"listeners.tcp.1 = {address}\n")
    environment = {
        "HOME": folder,
        "ERL_EPMD_PORT": port_mapper.bootstrap.split(":")[1],
        "RABBITMQ_NODENAME": "bench@localhost",
        "RABBITMQ_DIST_PORT": free_address().split(":")[1],
        "RABBITMQ_CONFIG_FILE": folder / "rabbitmq.conf",
        "RABBITMQ_ENABLED_PLUGINS_FILE": folder / "plugins",
        "RABBITMQ_MNESIA_BASE": folder / "data",
        "RABBITMQ_LOG_BASE": folder,
        # With this variable, the start script replaces itself with the broker instead of forking.
        "RUNNING_UNDER_SYSTEMD": "true",
        "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "-kernel inet_dist_use_interface {127,0,0,1}",
    }
    return Broker("RabbitMQ", folder, address, ["env", *(f"{name}={value}" for name, value in environment.items()), RABBITMQ])
