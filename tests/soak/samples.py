"""Writes the resources of each node to samples.csv."""

import contextlib
import csv
import os
import pathlib
import re
import time
import uuid

INTERVAL = 30
PROCESS_COLUMNS = [
    "pid",
    "cpu_seconds",
    "heap_kib",
    "memory_kib",
    "descriptors",
    "threads",
    "maps",
]
# `disk_kib` is the directory without the write-ahead log and the internal topics. `files` has one
# for each internal partition, so that a forgotten partition still counts.
DISK_COLUMNS = [
    "disk_kib",
    "files",
    "wal_kib",
    "internal_kib",
    "largest_internal_kib",
    "most_internal_files",
]


def sizes(directory):
    """Returns the allocated KiB of each file. A node deletes files meanwhile."""
    found = {}
    for parent, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                found[parent, name] = os.stat(os.path.join(parent, name)).st_blocks // 2
    return found


def process_figures(pid):
    proc = pathlib.Path(f"/proc/{pid}")
    status = dict(
        line.split(":", 1) for line in (proc / "status").read_text().splitlines()
    )
    ticks = (proc / "stat").read_text().rpartition(")")[2].split()[11:13]
    return {
        "pid": pid,
        "cpu_seconds": sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK"),
        "memory_kib": status["RssAnon"].split()[0],
        "descriptors": len(os.listdir(proc / "fd")),
        "threads": int(status["Threads"]),
        "maps": (proc / "maps").read_text().count("\n"),
    }


def heap_figures(log):
    """A node logs its live heap every ten seconds. Fails before the first time."""
    found = re.findall(rb"the live heap has (\d+) KiB", log.read_bytes())
    return {"heap_kib": int(found[-1])}


def is_internal(topic_id):
    """No list has the metadata and the state of queues. Only the ids of other topics are random."""
    return uuid.UUID(topic_id).version != 4


def disk_figures(data):
    """A data directory has partitions in `topics/ID/N`, and a bucket in `CLUSTER/ID/N`."""
    files, wal, other, partitions = sizes(data), 0, 0, {}
    for (parent, _), kib in files.items():
        parts = pathlib.Path(parent).relative_to(data).parts
        if parts[:1] == ("wal",):
            wal += kib
        elif len(parts) > 2 and is_internal(parts[1]):
            partitions.setdefault(parent, []).append(kib)
        else:
            other += kib
    figures = [
        other,
        len(files) - sum(len(it) - 1 for it in partitions.values()),
        wal,
        sum(map(sum, partitions.values())),
        max(map(sum, partitions.values()), default=0),
        max(map(len, partitions.values()), default=0),
    ]
    return dict(zip(DISK_COLUMNS, figures, strict=True))


def run(stage, ended):
    with open(stage.directory / "samples.csv", "w", buffering=1) as file:
        table = csv.DictWriter(file, ["time", "node", *PROCESS_COLUMNS, *DISK_COLUMNS])
        table.writeheader()
        while True:
            now = round(time.time())
            for name, node in stage.all.items():
                # A node that is down has no sample.
                with contextlib.suppress(OSError, LookupError):
                    figures = process_figures(node.process.pid) | disk_figures(
                        node.data / "data"
                    )
                    figures |= heap_figures(node.data / "log")
                    table.writerow({"time": now, "node": name, **figures})
            objects = disk_figures(stage.directory / "bucket")
            table.writerow({"time": now, "node": "bucket", **objects})
            if ended.wait(max(1, now + INTERVAL - time.time())):
                return
