"""Downloads the integration tests of three clients, and runs them unmodified."""

import contextlib
import json
import os
import pathlib
import re
import socket
import socketserver
import struct
import subprocess
import tarfile
import tempfile
import threading
import tomllib

import brokers
from brokers import CACHE, COMMAND_TIMEOUT, HERE, PYTHON, sh

GO_MODULE = "github.com/rabbitmq/amqp091-go@v1.17.0"
PYTHON_SUITES = {"kombu": "t/integration/test_py_amqp.py", "amqp": "t/integration/test_rmq.py"}
# kombu's tests expect that this port of localhost refuses connections.
CLOSED_PORT = 12345
EXCLUSIONS = tomllib.loads((HERE / "exclusions.toml").read_text())


def output(*command, **options):
    return sh(*command, stdout=subprocess.PIPE, text=True, **options).stdout


def select(suite, names):
    for pattern in EXCLUSIONS[suite]:
        assert any(re.search(pattern, name) for name in names), f"the exclusion {pattern} matches no test of {suite}"
    selected = [name for name in names if not any(re.search(pattern, name) for pattern in EXCLUSIONS[suite])]
    assert selected, f"{suite} has no tests"
    print(f"{suite}: {len(selected)} tests, and {len(names) - len(selected)} exclusions", flush=True)
    return selected


def renamed(start):
    """Returns the payload of connection.start with the product RabbitMQ."""
    field, (size,) = b"\x07productS", struct.unpack_from(">I", start, 6)
    before, rest = start[10:].split(field, 1)
    (length,) = struct.unpack_from(">I", rest)
    product = field + struct.pack(">I", 8) + b"RabbitMQ"
    return start[:6] + struct.pack(">I", size + 8 - length) + before + product + rest[4 + length :]


@contextlib.contextmanager
def renaming_relay(port):
    """Yields a port that forwards to a broker, and changes only the name of its product."""

    def copy(read, target):
        with contextlib.suppress(OSError):
            while data := read(1 << 16):
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)

    class Relay(socketserver.BaseRequestHandler):
        def handle(self):
            with socket.create_connection(("127.0.0.1", port)) as broker, broker.makefile("rb") as answers:
                threading.Thread(target=copy, args=(self.request.recv, broker), daemon=True).start()
                head = answers.read(7)
                start = renamed(answers.read(int.from_bytes(head[3:])))
                self.request.sendall(head[:3] + struct.pack(">I", len(start)) + start)
                copy(answers.read1, self.request)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Relay) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server.server_address[1]
        server.shutdown()


def go_suite(port):
    """Returns the names of the tests that fail."""
    source = pathlib.Path(json.loads(output("go", "mod", "download", "-json", GO_MODULE, cwd=CACHE))["Dir"])
    binary = CACHE / "amqp091-go.test"
    sh("go", "test", "-c", "-vet=off", "-tags=integration", "-o", binary, cwd=source)
    files = [text for file in sorted(source.glob("*_test.go")) if "//go:build integration" in (text := file.read_text())]
    tests = dict(re.findall(r"^func (Test\w+)\(\w+ \*testing\.T\) \{(.*?)^\}", "".join(files), re.DOTALL | re.MULTILINE))
    failed = []
    with renaming_relay(port) as relay:
        # Each test has its own process, so that a panic or a hang affects no other test.
        for name in select("amqp091-go", tests):
            # These tests pass without doing anything if the product has another name.
            target = relay if re.search(r'integrationRabbitMQ\(|"RabbitMQ"', tests[name]) else port
            env = {**os.environ, "AMQP_URL": f"amqp://guest:guest@127.0.0.1:{target}/"}
            command = [binary, "-test.v", "-test.timeout=5m", f"-test.run=^{name}$"]
            done = subprocess.run(command, cwd=source, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
            if done.returncode or f"--- PASS: {name} " not in done.stdout:
                print(done.stdout[:2000], flush=True)
                failed.append(name)
    print(f"{len(failed)} failed" if failed else "all passed", flush=True)
    return failed


def python_suite(package, port):
    """Returns the name of the package if a test fails."""
    version = re.search(f"^{package}==(.*)$", (HERE / "requirements.txt").read_text(), re.MULTILINE)[1]
    source = CACHE / f"{package}-{version}"
    if not source.exists():
        with tempfile.TemporaryDirectory(dir=CACHE) as directory:
            download = ["download", "-q", "--disable-pip-version-check", "--no-deps", "--no-binary", package]
            sh(PYTHON, "-m", "pip", *download, "--dest", directory, f"{package}=={version}")
            with tarfile.open(f"{directory}/{source.name}.tar.gz") as archive:
                archive.extractall(directory, filter="data")
            pathlib.Path(directory, source.name).rename(source)
    # Without the plugin for the marker `flaky`, a failed test is not repeated.
    pytest = [PYTHON, "-B", "-m", "pytest", "-q", "--tb=short", "-p", "no:cacheprovider", "--disable-warnings", "--timeout=60"]
    env = {**os.environ, "RABBITMQ_HOST": "127.0.0.1", "RABBITMQ_5672_TCP": str(port)}
    listed = output(*pytest, "--collect-only", PYTHON_SUITES[package], cwd=source, env=env)
    names = select(package, [line for line in listed.splitlines() if "::" in line])
    return [package] if subprocess.run([*pytest, *names], cwd=source, env=env, timeout=COMMAND_TIMEOUT).returncode else []


def run():
    with socket.socket() as closed, brokers.start() as broker:
        closed.bind(("127.0.0.1", CLOSED_PORT))
        failed = go_suite(broker.ports[1])
        for package in PYTHON_SUITES:
            failed += python_suite(package, broker.ports[1])
    assert not failed, f"these tests failed: {', '.join(failed)}"
