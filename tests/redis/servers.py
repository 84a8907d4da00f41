"""Installs the programs, and starts Quipu or Redis on loopback with temporary directories."""

import contextlib
import os
import pathlib
import signal
import subprocess
import sys
import tempfile

sys.path.append(str(pathlib.Path(__file__).resolve().parent.parent / "amqp"))
import brokers
from brokers import ROOT, START_TIMEOUT, Broker, eventually, free_port, listens, running, sh

HERE = pathlib.Path(__file__).resolve().parent
CACHE = pathlib.Path(os.environ.get("QUIPU_REDIS_CACHE", pathlib.Path.home() / ".cache/quipu-redis"))
PYTHON = CACHE / "python/bin/python"
# Quipu has the commands of this version.
REDIS_VERSION = "7.0.12"


def install_python():
    if not PYTHON.exists():
        sh(sys.executable, "-m", "venv", CACHE / "python")
    sh(PYTHON, "-m", "pip", "-q", "--disable-pip-version-check", "install", "-r", HERE / "requirements.txt")


def install_redis(version=REDIS_VERSION, program="redis-server"):
    """Returns the directory with the programs of Redis or Valkey."""
    script = f"source tests/tools.sh && conda_environment {program}={version}"
    return pathlib.Path(subprocess.check_output(["bash", "-c", script], cwd=ROOT, text=True).strip(), "bin")


def flags(port):
    return ("--redis-listen", f"127.0.0.1:{port}")


def quipu(size=1, *more):
    return brokers.quipu(size, lambda port: (*flags(port), *more))


@contextlib.contextmanager
def redis(*settings, version=REDIS_VERSION, program="redis-server"):
    port = free_port()
    with tempfile.TemporaryDirectory(prefix="redis-") as name:
        directory = pathlib.Path(name)
        command = [install_redis(version, program) / program, "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
        with running([*command, "--logfile", "log", *settings], cwd=directory) as process:
            eventually(lambda: listens(process, port, directory / "log"), "Redis did not start", START_TIMEOUT)
            yield Broker({1: port}, directory, {1: process})


def start():
    """Runs the server that $REDIS_SERVER names."""
    return {"quipu": quipu, "redis": redis}[os.environ.get("REDIS_SERVER", "quipu")]()


def pause(process):
    """Stops a process with SIGSTOP. Its threads go on for a moment after the signal, so this waits for them."""
    process.send_signal(signal.SIGSTOP)
    os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)


def command(server, *arguments, lines=""):
    """Runs a command of Quipu, and returns its output."""
    words = [os.environ["QUIPU"], *arguments, "--broker", server.grpc]
    done = subprocess.run(words, input=lines, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    return done.stdout
