"""Decides whether the figures of samples.csv have levelled off."""

import csv
import statistics

from checks import report

# The last third can exceed the middle one by this share, and by the slack of its figure.
MAX_GROWTH = 0.05
SLACK = {
    "heap_kib": 1024,
    "descriptors": 10,
    "threads": 4,
    "maps": 40,
    "disk_kib": 2048,
    "files": 40,
}
# These files have fixed sizes of up to 64 MiB. A light load needs hours to fill one, so their use
# rises and falls too slowly for a comparison. The keyspace writes several times these limits.
LIMITS = {"wal_kib": 192 << 10, "largest_internal_kib": 48 << 10}
# Each restore point adds an object to a partition, until a merge replaces 32 of them. That takes
# about a third of the run. Without merges, a partition would reach 120.
LIMITS["most_internal_files"] = 64
# The allocator keeps partly used pages, so the anonymous resident memory rises for hours without a
# leak. The formula of docs/operations/sizing.md allows this much beside the budgets.
LIMITS["memory_kib"] = 128 << 10
MIN_SAMPLES = 3


def thirds(rows, column, start, end):
    parts = [[], [], []]
    for row in rows:
        parts[min(2, int(3 * (int(row["time"]) - start) / (end - start + 1)))].append(
            int(row[column])
        )
    return parts


def judge(directory):
    with open(directory / "samples.csv") as file:
        samples = list(csv.DictReader(file))
    start, end = int(samples[0]["time"]), int(samples[-1]["time"])
    nodes = {
        name: [it for it in samples if it["node"] == name]
        for name in ["1", "2", "3", "source", "bucket"]
    }
    results = []
    print(
        f"\n{'node':8}{'median of':22}{'first third':>12}{'second':>10}{'last':>10}{'limit':>10}"
    )
    for name, rows in nodes.items():
        faults = []
        for column in ["disk_kib", "files"] if name == "bucket" else SLACK:
            parts = thirds(rows, column, start, end)
            if min(map(len, parts)) < MIN_SAMPLES:
                faults.append(f"{column} has too few samples")
                continue
            first, middle, last = map(statistics.median, parts)
            level = middle
            if len({it["pid"] for it in rows}) > 1:
                # A restart lowers the figures of a node for a while, so its peak is the measure.
                level = max(parts[1])
            limit = level * (1 + MAX_GROWTH) + SLACK[column]
            print(
                f"{name:8}{column:22}{first:12.0f}{middle:10.0f}{last:10.0f}{limit:10.0f}"
            )
            if last > limit:
                faults.append(f"{column} has grown from {middle:.0f} to {last:.0f}")
        for column, limit in LIMITS.items():
            peak = max((int(it[column] or 0) for it in rows), default=0)
            if peak > limit:
                faults.append(f"{column} has reached {peak}, above {limit}")
        results.append((name, faults))
    print()
    for name, faults in results:
        subject = f"node {name}" if name.isdecimal() else f"the {name}"
        report(
            "FAILED" if faults else "ok", "; ".join([f"{subject} levels off", *faults])
        )
