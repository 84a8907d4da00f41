"""Counts events of running brokers with perf. The brokers need no support for it, and no symbols."""

import contextlib
import functools
import os
import pathlib
import re
import shutil
import subprocess
from collections.abc import Iterator

import tools
from clusters import Cluster
from machine import Figures

# The arguments of `perf stat`, by the name of the figure.
Events = dict[str, list[str]]
INSTRUCTIONS = {"instructions": ["-e", "instructions"]}
SYSTEM_CALLS = {"system calls": ["-e", "raw_syscalls:sys_enter"]}
# A thread that leaves its core in one of the two sleeping states needs a wakeup.
KERNEL = SYSTEM_CALLS | {"wakeups": ["-e", "sched:sched_switch", "--filter", "prev_state & 3"]}
# The functions that Rust's global allocator calls.
ALLOCATING = ("mi_malloc_aligned", "mi_zalloc_aligned", "mi_realloc_aligned")
PROBES = "/sys/kernel/tracing/uprobe_events"


def countable(events: Events) -> Events:
    """Returns the events that this machine counts for this user."""

    def counts(arguments: list[str]) -> bool:
        done = subprocess.run(["perf", "stat", *arguments, "true"], capture_output=True, text=True)
        return done.returncode == 0 and "not supported" not in done.stderr

    return {name: arguments for name, arguments in events.items() if shutil.which("perf") and counts(arguments)}


@contextlib.contextmanager
def perf(cluster: Cluster, *arguments: object) -> Iterator[None]:
    """Attaches perf to the brokers for the time of a block."""
    # perf starts its command once it is attached, and ends with it.
    command = ["sh", "-c", "echo attached; exec cat"]
    with cluster.converse("perf", *arguments, "-p", ",".join(map(str, cluster.brokers)), "--", *command) as process:
        assert process.stdout
        output = ""
        while (line := process.stdout.readline()) != "attached\n":
            if not line:
                raise RuntimeError(f"perf failed:\n{output}")
            output += line
        yield
        process.communicate()


@contextlib.contextmanager
def counted(cluster: Cluster, events: Events) -> Iterator[Figures]:
    """The result has the counts after the block."""
    counts, file = Figures(), cluster.folder / "counts"
    with perf(cluster, "stat", "-x,", "-o", file, *(word for it in events.values() for word in it)):
        yield counts
    found = {event.removesuffix(":u"): float(count) for count, event in re.findall(r"^(\d+),,([^,]+),", file.read_text(), re.MULTILINE)}
    counts.update({name: found[arguments[1]] for name, arguments in events.items() if arguments[1] in found})


@functools.cache
def code_pattern(library: pathlib.Path, function: str) -> bytes:
    """Matches the machine code of a function. The linker may change each instruction with a relocation."""
    listing = tools.sh("objdump", "--wide", "--reloc", f"--disassemble={function}", library)
    lines = [(bytes.fromhex(code), rest) for code, rest in re.findall(r"^ +[0-9a-f]+:\t([0-9a-f ]+)\t(.*)", listing, re.MULTILINE)]
    return b"".join(b"." * len(code) if ": R_" in rest else re.escape(code) for code, rest in lines)


def allocator_offsets(binary: pathlib.Path, libraries: list[pathlib.Path]) -> list[int]:
    """Returns nothing unless the binary has each function of one library exactly once."""
    code = binary.read_bytes()
    for library in libraries:
        patterns = [code_pattern(library, it) for it in ALLOCATING]
        found = [list(re.finditer(it, code, re.DOTALL)) if it else [] for it in patterns]
        if all(len(it) == 1 for it in found):
            return [it[0].start() for it in found]
    return []


def change_probes(line: str) -> None:
    # Mode "w" would remove the probes of other programs, and the file refuses the seek of "a".
    with open(os.open(PROBES, os.O_WRONLY | os.O_APPEND), "w") as file:
        print(line, file=file)


def allocations(stack: contextlib.ExitStack, pid: int, libraries: list[pathlib.Path]) -> Events:
    """Defines an event for the allocations of a broker's binary. It costs time only while it is counted."""
    binary, name = pathlib.Path(f"/proc/{pid}/exe"), f"allocations_{pid}"
    offsets = allocator_offsets(binary, libraries) if os.access(PROBES, os.W_OK) else []
    if not offsets:
        return {}
    for offset in offsets:
        change_probes(f"p:quipu/{name} {binary}:{offset:#x}")
    stack.callback(change_probes, f"-:quipu/{name}")
    return countable({"allocations": ["-e", f"quipu:{name}"]})
