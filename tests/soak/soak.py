"""Conducts a run: the nodes, the workers, the faults and the samples."""

import contextlib
import json
import pathlib
import subprocess
import threading
import time

import samples
from account import Account
from checks import require
from faults import Faults, wait_for
from journal import Journal
from stage import Stage

WORKER = pathlib.Path(__file__).resolve().parent / "worker.py"
DRAIN_TIMEOUT = 180
# The writers finish their last calls in this time.
SETTLE_SECONDS = 10
STATUS_COMMANDS = {
    "cluster": ["cluster", "status"],
    "bucket": ["remote", "status"],
    "mirror": ["mirror", "status", "soak"],
}


class Workers:
    def __init__(self, python, directory, names):
        self.python, self.directory = python, directory
        self.processes = {name: self.spawn(name) for name in names}

    def spawn(self, name):
        with open(self.directory / f"{name}.log", "a") as log:
            return subprocess.Popen(
                [self.python, "-B", WORKER, self.directory, name],
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
            )

    def revive(self, journal):
        for name, process in self.processes.items():
            if process.poll() is not None:
                journal.note(
                    "error", f"the worker {name} has ended with {process.returncode}"
                )
                self.processes[name] = self.spawn(name)

    def close(self):
        for process in self.processes.values():
            process.stdin.close()
        for process in self.processes.values():
            wait_for(lambda process=process: process.poll() is not None, 5)
            process.kill()


def note_status(stage, journal):
    for name, command in STATUS_COMMANDS.items():

        def is_healthy(name=name, command=command):
            with contextlib.suppress(subprocess.TimeoutExpired):
                done = stage.quipu(*command, "--json")
                (stage.directory / f"{name}.json").write_text(
                    done.stdout or done.stderr
                )
                return done.returncode == 0

        if wait_for(is_healthy, 90):
            journal.note("healthy", name)


def run(binary, python, directory, options):
    journal, seconds = Journal(directory, "run"), options.minutes * 60
    with contextlib.ExitStack() as stack:
        stage = stack.enter_context(contextlib.closing(Stage(binary, directory)))
        stage.start()
        require(
            wait_for(lambda: "the live heap" in (stage.source.data / "log").read_text(), 60),
            f"{binary} does not log its heap: build it with `--features live-heap`",
        )
        plan = {
            "binary": binary,
            "seed": options.seed,
            "loads": options.loads,
            "is_fast": options.fast,
            "ports": stage.ports,
        }
        (directory / "plan.json").write_text(json.dumps(plan))
        workers = stack.enter_context(
            contextlib.closing(Workers(python, directory, options.loads))
        )
        ended = threading.Event()
        faults = Faults(stage, journal, options.seed, seconds, options.fast)
        threading.Thread(target=samples.run, args=[stage, ended], daemon=True).start()
        journal.note("start")
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            try:
                workers.revive(journal)
                faults.revive()
                faults.inject_if_due()
            except Exception as error:
                journal.note("wrong", f"a fault has failed: {error!r}")
            time.sleep(1)
        ended.set()
        journal.note("ending")
        (directory / "ending").touch()
        time.sleep(SETTLE_SECONDS)
        wait_for(
            lambda: not any(Account(directory, name).lost() for name in options.loads),
            DRAIN_TIMEOUT,
        )
        note_status(stage, journal)
        faults.revive()
        journal.note("end")
