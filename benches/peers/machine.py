"""Reads the kernel's counters, and measures the bare disk."""

import collections
import contextlib
import os
import pathlib
import resource
import statistics
import tempfile
import time

Figures = dict[str, float]
SECTOR_BYTES = 512
TICKS = os.sysconf("SC_CLK_TCK")


def formatted(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def device_counters(folder: pathlib.Path) -> pathlib.Path:
    device = folder.stat().st_dev
    return pathlib.Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")


def written_bytes(folder: pathlib.Path) -> int:
    """Writes back all dirty pages first, so that a peer that does not sync is charged for them."""
    os.sync()
    return int(device_counters(folder).read_text().split()[6]) * SECTOR_BYTES


def flushes(folder: pathlib.Path) -> int:
    return int(device_counters(folder).read_text().split()[15])


def has_deleted_segments(pid: int) -> bool:
    # Unlike readlink, realpath accepts a descriptor that was closed meanwhile.
    with contextlib.suppress(OSError):
        return any(".log" in it and it.endswith(" (deleted)") for it in map(os.path.realpath, pathlib.Path(f"/proc/{pid}/fd").iterdir()))
    return False


def process_seconds(pid: int) -> float:
    """Reads the clock that clock_getcpuclockid names. It is exact, and includes threads that have ended."""
    return time.clock_gettime(~pid << 3 | 2)


def thread_nanoseconds(pid: int) -> dict[tuple[str, str], int]:
    """Returns the processor time of each thread, by its name and its id."""
    found = {}
    for task in pathlib.Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(OSError):
            found[(task / "comm").read_text().strip(), task.name] = int((task / "schedstat").read_text().split()[0])
    return found


def sleeps(pids: list[int]) -> collections.Counter[str]:
    """Returns how often each thread has left its core to wait. It needs a wakeup each time."""
    found = collections.Counter[str]()
    for task in (task for pid in pids for task in pathlib.Path(f"/proc/{pid}/task").iterdir()):
        with contextlib.suppress(OSError):
            found[task.name] = int((task / "status").read_text().partition("\nvoluntary_ctxt_switches:")[2].split()[0])
    return found


def resident_bytes(pid: int) -> int:
    return int(pathlib.Path(f"/proc/{pid}/statm").read_text().split()[1]) * resource.getpagesize()


def client_seconds() -> float:
    """Returns the processor time of the children that have ended. Those are the clients."""
    return sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])


def busy_seconds() -> float:
    """Returns the time of all cores in programs and in the kernel."""
    user, nice, system, _idle, _wait, *interrupts = pathlib.Path("/proc/stat").read_text().split()[1:8]
    return sum(map(int, [user, nice, system, *interrupts])) / TICKS


def bare_disk(folder: pathlib.Path, seconds: float) -> Figures:
    """Appends to a new file with a sync after each write: large writes, and then single pages."""

    def times(size: int) -> list[float]:
        block, taken, end = os.urandom(size), list[float](), time.monotonic() + seconds
        with tempfile.TemporaryFile(dir=folder, buffering=0) as file:
            while (start := time.monotonic()) < end or not taken:
                file.write(block)
                os.fdatasync(file)
                taken.append(time.monotonic() - start)
        return taken

    os.sync()
    large = 8 << 20
    return {"MB/s": large / 1e6 / statistics.mean(times(large)), "sync ms": statistics.median(times(4096)) * 1e3}
