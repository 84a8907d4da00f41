"""Counts the results of checks, and installs what they need."""

import collections
import contextlib
import functools
import os
import subprocess
import threading
import traceback

import programs

JAVA = "kafka-clients (Java)"
TIMEOUT = 180

results = []
installing = threading.Lock()


def report(result, text):
    results.append((result, text))
    print(f"{result:8}{text}\n", end="", flush=True)


@contextlib.contextmanager
def check(text):
    """Counts a block as a check, which fails if the block raises an error."""
    try:
        yield
    except Exception:  # noqa: BLE001: any error is a failed check
        report("FAILED", f"{text}\n{traceback.format_exc()}")
    else:
        report("ok", text)


def summary():
    """Prints the totals and returns the exit status."""
    totals = collections.Counter(result for result, _ in results)
    print(f"{totals['ok']} passed, {totals['FAILED']} failed")
    return int("FAILED" in totals)


def require(condition, what):
    if not condition:
        raise AssertionError(str(what)[-4000:])


def execute(*command, timeout=TIMEOUT, **options):
    """Runs a command without input. Returns its exit status and everything that it printed."""
    streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    done = subprocess.run(command, **streams, errors="replace", timeout=timeout, **options)
    return done.returncode, done.stdout


def succeed(*command, **options):
    status, printed = execute(*command, **options)
    require(status == 0, f"{printed}\n{command[0]} ended with {status}")
    return printed


def install(*packages):
    """Installs the Debian packages if one is missing."""
    with installing:
        if execute("dpkg", "--status", *packages)[0] != 0:
            apt = [*(["sudo"] if os.geteuid() else []), "apt-get", "-qq", "-y"]
            # Another suite can be installing its packages.
            apt += ["-o", "DPkg::Lock::Timeout=300"]
            succeed(*apt, "update", timeout=None)
            succeed(*apt, "--no-install-recommends", "install", *packages, timeout=None)


@functools.cache
def prepare(name):
    _, command = programs.CLIENTS[name]()
    # These programs are too short for the optimizing compiler to pay off.
    return [command[0], "-XX:TieredStopAtLevel=1", *command[1:]] if name == JAVA else command


def client(name):
    """Returns the command of a client's test program."""
    with installing:
        return prepare(name)


def kafka_jars():
    """Returns the directory with Kafka's broker and tools."""
    with installing:
        return programs.jars("java/tools/pom.xml", programs.CACHE / "tools")[1]
