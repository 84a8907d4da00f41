"""Reads the Iceberg tables of killed exporters with three engines, across three changes of a schema."""

import contextlib
import datetime
import json
import os
import sys
import urllib.request

import checks
import fastavro
import guide
import installs
from checks import check, require
from nodes import eventually, free_port
from programs import SMALL_JVM, sh
from workspace import TIMEOUT, Workspace, kill

PROJECT = installs.HERE / "iceberg_catalog"
CACHE = installs.CACHE / "iceberg"
PYTHON = CACHE / "python/bin/python"
START = datetime.datetime(2026, 1, 1, tzinfo=datetime.UTC)
PARTITIONS, PIECES, PIECE = 3, 6, 150
VERSION_ROWS = PIECES * PIECE
TOTALS = "count(*), sum(cents), count(buyer.email), sum(weight), count(_rest) + count(_error)"
FILTERS = {
    "true": lambda n: True,
    "_timestamp >= '2026-01-02T00:00:00+00:00' AND _timestamp < '2026-01-03T00:00:00+00:00'": lambda n: 1440 <= n < 2880,
    "_topic_partition = 1 AND _offset >= 290 AND _offset < 910": lambda n: n % PARTITIONS == 1 and 290 <= n // PARTITIONS < 910,
}


def install_readers() -> None:
    with checks.installing:
        if not PYTHON.exists():
            sh(sys.executable, "-m", "venv", CACHE / "python")
        sh(PYTHON, "-m", "pip", "install", "-q", "--disable-pip-version-check", "--no-compile", "-r", PROJECT / "requirements.txt")


def install():
    """Returns the class path of the catalog, and the library for Spark."""
    install_readers()
    with checks.installing:
        sh("mvn", "-q", "-B", "-f", PROJECT / "pom.xml", "dependency:copy-dependencies", f"-DoutputDirectory={CACHE / 'lib'}", stdout=sys.stderr)
    (runtime,) = CACHE.glob("lib/iceberg-spark-runtime*")
    return os.pathsep.join(str(it) for it in CACHE.glob("lib/*") if it != runtime), runtime


def schema(version):
    """The versions add a nested field, rename a field, and widen a type."""
    buyer = [{"name": "city", "type": "string"}]
    buyer += [{"name": "email", "type": ["null", "string"], "default": None}] * (version >= 1)
    fields = [
        {"name": "amount", "type": "long", "aliases": ["cents"]} if version >= 2 else {"name": "cents", "type": "long"},
        {"name": "weight", "type": "double" if version >= 3 else "int"},
        {"name": "price", "type": {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}},
        {"name": "tags", "type": {"type": "array", "items": "string"}},
        {"name": "buyer", "type": {"type": "record", "name": "Buyer", "fields": buyer}},
    ]
    return json.dumps({"type": "record", "name": "Sale", "fields": fields})


def weight(n):
    return n % 9 + 0.5 if n >= 3 * VERSION_ROWS else n % 9


def line(n):
    buyer = {"city": "Lima"} | ({"email": f"{n}@example.com"} if n >= VERSION_ROWS else {})
    sale = {"amount" if n >= 2 * VERSION_ROWS else "cents": n * 37 % 900, "weight": weight(n), "price": "9.99", "tags": ["a"], "buyer": buyer}
    timestamp = int((START + datetime.timedelta(minutes=n)).timestamp() * 1000)
    return json.dumps({"partition": n % PARTITIONS, "timestamp": timestamp, "value": json.dumps(sale)}) + "\n"


def totals(numbers):
    return [len(numbers), sum(n * 37 % 900 for n in numbers), sum(n >= VERSION_ROWS for n in numbers), sum(map(weight, numbers)), 0]


class Lake:
    """A topic, a table in a folder, and a table in Iceberg's own REST catalog."""

    def __init__(self, workspace, class_path, runtime):
        self.workspace, self.runtime, self.rows, port = workspace, runtime, 0, free_port()
        self.url = f"http://127.0.0.1:{port}"
        self.folder = ["quipu", "export", "sales", "--format", "iceberg", "--out", "lake"]
        self.catalog = ["quipu", "export", "sales", "--catalog", self.url, "--table", "shop.sales"]
        server = workspace.start("catalog", *SMALL_JVM, "-cp", class_path, PROJECT / "RestCatalog.java", str(port))
        workspace.cluster.quipu("topic", "create", "sales", "--partitions", str(PARTITIONS), "--config", "retention.ms=-1")

        def answers():
            require(server.poll() is None, workspace.log(server))
            with contextlib.suppress(OSError):
                return self.get("config")

        eventually(answers, "the catalog did not start", TIMEOUT)

    def get(self, path):
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"{self.url}/v1/{path}") as answer:
            return json.load(answer)

    def produce(self, count):
        lines = "".join(line(n) for n in range(self.rows, self.rows + count))
        self.workspace.run("quipu", "produce", "sales", "--format", "json", "--keep-partitions", "--encode", input=lines.encode())
        self.rows += count

    def fill(self):
        """Two exporters follow for each table. Each piece of the records meets a kill."""
        commands = [self.folder, self.catalog] * 2
        exporters = [None] * len(commands)
        for version in range(4):
            (self.workspace.directory / "sale.avsc").write_text(schema(version))
            self.workspace.run("quipu", "schema", "register", "sales-value", "sale.avsc")
            for piece in range(PIECES):
                self.produce(PIECE)
                for at, command in enumerate(commands):
                    if exporters[at] and at // 2 != piece % 2:
                        continue
                    if exporters[at]:
                        require(exporters[at].poll() is None, self.workspace.log(exporters[at]))
                        kill(exporters[at])
                    exporters[at] = self.workspace.start(f"exporter-{at}", *command, "--follow", "--interval", "20ms")
                for command in commands[:2]:
                    self.workspace.run(*command)
        for exporter in exporters:
            kill(exporter)

    def query(self, engine, statements):
        command = [PYTHON, PROJECT / "query.py", engine, self.url, self.runtime]
        return json.loads(self.workspace.run(*command, input=json.dumps(statements).encode()))

    def require_totals(self, engine, tables=("{folder}", "{catalog}"), deleted=lambda n: False):
        cases = [(table, condition) for table in tables for condition in FILTERS]
        statements = [[*it, TOTALS] if engine == "pyiceberg" else f"SELECT {TOTALS} FROM {it[0]} WHERE {it[1]}" for it in cases]
        for (table, condition), found in zip(cases, self.query(engine, statements), strict=True):
            expected = totals([n for n in range(self.rows) if FILTERS[condition](n) and not deleted(n)])
            require(found == expected, f"{table} WHERE {condition}: {found} instead of {expected}")

    def manifest_schemas(self):
        """Returns the Avro schemas of the current manifest list and of its first manifest."""
        table = self.get("namespaces/shop/tables/sales")["metadata"]
        (snapshot,) = [it for it in table["snapshots"] if it["snapshot-id"] == table["current-snapshot-id"]]
        with open(snapshot["manifest-list"], "rb") as listed:
            manifests = fastavro.reader(listed)
            with open(next(manifests)["manifest_path"], "rb") as manifest:
                return [without_docs(json.loads(it.metadata["avro.schema"])) for it in (manifests, fastavro.reader(manifest))]


def without_docs(value):
    if isinstance(value, dict):
        return {name: without_docs(it) for name, it in value.items() if name != "doc"}
    return [without_docs(it) for it in value] if isinstance(value, list) else value


def maintain(lake):
    def is_deleted(n):
        return n // PARTITIONS % 10 == 0 and n < 4 * VERSION_ROWS

    own = lake.manifest_schemas()
    with check("rows that Spark has deleted stay deleted, however many commits follow"):
        lake.query("spark", [
            "ALTER TABLE {catalog} SET TBLPROPERTIES ('write.delete.mode' = 'merge-on-read')",
            "ALTER TABLE {catalog} ADD COLUMN remark string",
            "DELETE FROM {catalog} WHERE _offset % 10 = 0",
        ])
        for _ in range(20):
            lake.produce(1)
            lake.workspace.run(*lake.catalog)
        lake.require_totals("pyiceberg", ["{catalog}"], is_deleted)
    with check("the export continues after Spark's compaction and expiry, with the same Avro schemas as Spark"):
        lake.query("spark", [
            "CALL lake.system.rewrite_data_files(table => 'shop.sales', options => map('rewrite-all', 'true'))",
            "CALL lake.system.expire_snapshots(table => 'shop.sales', older_than => TIMESTAMP '2100-01-01', retain_last => 1)",
        ])
        require(own == lake.manifest_schemas(), f"{own}\n{lake.manifest_schemas()}")
        before = lake.get("namespaces/shop/tables/sales")["metadata"]["current-snapshot-id"]
        lake.produce(PIECE)
        lake.workspace.run(*lake.catalog)
        lake.require_totals("duckdb", ["{catalog}"], is_deleted)
    with check("a rollback stops the export"):
        lake.query("spark", [f"CALL lake.system.rollback_to_snapshot('shop.sales', {before})"])
        exporter = lake.workspace.start("stopped", *lake.catalog)
        require(exporter.wait(TIMEOUT) == 1 and "rolled back" in lake.workspace.log(exporter), lake.workspace.log(exporter))
    with check("--resume exports the records again that the rollback has removed"):
        lake.workspace.run(*lake.catalog, "--resume")
        lake.require_totals("duckdb", ["{catalog}"], is_deleted)


def run(binary):
    class_path, runtime = install()
    registry = f"127.0.0.1:{free_port()}"
    with Workspace(binary, flags=["--schema-listen", registry]) as workspace:
        workspace.environment |= {"HOME": str(CACHE), "PATH": f"{PYTHON.parent}{os.pathsep}{workspace.environment['PATH']}"}
        lake = Lake(workspace, class_path, runtime)
        lake.query("install", [])
        for title in ["From a change stream to a table", "The current rows"]:
            with check(f'the section "{title}" of docs/iceberg.md prints the output that it shows'):
                guide.follow(workspace, title, "iceberg", registry)
        lake.fill()
        for engine in ["pyiceberg", "duckdb", "spark"]:
            with check(f"{engine} has the right totals for all rows, a day and a range of offsets, in a folder and in a catalog"):
                lake.require_totals(engine)
        maintain(lake)
