"""Writes exports for write_data.py."""

import json
import shutil
from pathlib import Path

from steps import lines

# An Iceberg table names its files by their absolute paths, so a test must put it here again.
LAKE = Path("/tmp/quipu-archived-lake")


def write_export(writer):
    """crates/export/tests/export/older_release.rs continues this export."""

    def produce(partition, numbers):
        writer.ok(f"produce t --partition {partition}", lines(f'{{"n": {n}}}' for n in numbers))

    writer.create("t", "--partitions 2")
    produce(0, range(20))
    produce(1, range(100, 110))
    writer.ok("export t --out out --from 5")
    produce(0, range(20, 30))


def write_typed_exports(writer):
    """older_release.rs also continues these exports, without repeating their options."""
    writer.create("local")
    rows = [{"at": "2026-03-04 10:00:00", "note": it} for it in ("first", "NA")]
    writer.ok("produce local", lines(map(json.dumps, rows)))
    writer.ok("export local --out out --infer-types --time-zone America/Lima --null NA")
    writer.ok("export visits --out out")


def write_iceberg_table(writer):
    """crates/export/tests/export/iceberg continues this table, which has two snapshots."""
    writer.create("table")
    for numbers in (range(10), range(10, 20)):
        writer.ok("produce table", lines(f'{{"n": {n}}}' for n in numbers))
        writer.ok(f"export table --format iceberg --out {LAKE}")
    shutil.move(LAKE, writer.directory / "lake")
    writer.ok("produce table", '{"n": 20}\n')
