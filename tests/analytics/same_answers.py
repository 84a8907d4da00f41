"""Sends the flights through each path, and compares the answers with DuckDB's on the source file."""

import functools
import json
import subprocess
import sys

import duckdb
import installs
import pyarrow as pa
import pyarrow.dataset as ds
from checks import check, require, succeed
from nodes import eventually
from programs import ROOT
from workspace import TIMEOUT, Workspace, kill

FLIGHTS = 231_083
PARTITIONS = 6
ROUNDS = 6
PRODUCE = ["quipu", "produce", "flights", "--key-separator", "\t"]
# The sums are of integers, so that they do not depend on the order of the rows.
QUERY = """
    SELECT distance, count(*), sum(delay), sum(number * delay), min(time), max(time),
        sum(CAST(round(time * 60) AS BIGINT))
    FROM flights GROUP BY distance ORDER BY distance
"""


def query(sql, flights):
    with duckdb.connect() as connection:
        connection.register("flights", flights)
        return connection.sql(sql).fetchall()


@functools.cache
def source_answer():
    with duckdb.connect() as connection:
        numbered = f"SELECT row_number() OVER () - 1 AS number, * FROM read_json('{installs.flights()}')"
        return connection.sql(f"WITH flights AS ({numbered}) {QUERY}").fetchall()


@functools.cache
def lines():
    found = succeed(sys.executable, ROOT / "tests/flights/flights.py", "lines", installs.flights()).encode().splitlines(True)
    require(len(found) == FLIGHTS, f"the source has {len(found)} flights")
    return found


def pieces(count):
    return [b"".join(lines()[FLIGHTS * at // count : FLIGHTS * (at + 1) // count]) for at in range(count)]


def require_same(found, wanted):
    difference = next((pair for pair in zip(found, wanted) if pair[0] != pair[1]), None)
    require(found == wanted, f"{len(found)} rows instead of {len(wanted)}; the first difference: {difference}")


def require_all_flights(workspace, *tables):
    """Requires that each table has each record of the topic once, and gives the source's answer."""
    records = sorted((partition, offset, json.loads(value)["number"]) for partition, offset, value in workspace.cluster.records("flights"))
    for table in tables:
        require_same(query("SELECT _partition, _offset, number FROM flights ORDER BY ALL", table), records)
        require_same(query(QUERY, table), source_answer())


class Followers:
    """Two processes of `quipu export --follow` with the same output. `files` opens this output."""

    def __init__(self, workspace, files, *options):
        self.workspace, self.files = workspace, files
        self.command = ["quipu", "export", "flights", "--follow", "--interval", "100ms", *options]
        self.processes = [workspace.start(f"export-{at}", *self.command) for at in range(2)]

    def restart(self, at):
        self.require_running()
        kill(self.processes[at])
        self.processes[at] = self.workspace.start(f"export-{at}", *self.command)

    def require_running(self):
        for process in self.processes:
            require(process.poll() is None, self.workspace.log(process))

    def rows(self):
        self.require_running()
        try:
            return self.files().count_rows()
        except (OSError, pa.ArrowInvalid):
            # The output does not exist yet, or a merge has replaced a file during the count.
            return 0

    def wait_for(self, rows):
        eventually(lambda: self.rows() >= rows, f"the export did not reach {rows} rows", TIMEOUT)

    def finish(self):
        """Kills the processes after the last flight. Returns the files."""
        self.wait_for(FLIGHTS)
        for process in self.processes:
            kill(process)
        return self.files()


def produce_under_kills(workspace, remaining, followers):
    """Kills a node and an exporter while each piece is on its way."""
    producer = workspace.start("produce", *PRODUCE, stdin=subprocess.PIPE)
    for at, piece in enumerate(remaining):
        exported = followers.rows()
        producer.stdin.write(piece)
        producer.stdin.flush()
        node = at % 3 + 1
        workspace.cluster.kill(node)
        followers.restart(at % 2)
        followers.wait_for(min(exported + 1, FLIGHTS))
        workspace.cluster.restart_node(node)
    producer.stdin.close()
    workspace.finish(producer)


def under_kills(binary):
    text = f"the pipe and two exporters deliver each flight once, through {ROUNDS} kills of nodes and of exporters"
    with check(text), Workspace(binary, size=3) as workspace:
        workspace.cluster.new_topic("flights", PARTITIONS)
        first, *remaining = pieces(ROUNDS + 1)
        workspace.run(*PRODUCE, input=first)
        pipe = workspace.start("pipe", "quipu", "consume", "flights", "--format", "arrow", "--follow", "--count", str(FLIGHTS))
        # The small limit makes the exporters both merge files and start new ones.
        followers = Followers(workspace, lambda: ds.dataset(workspace.directory / "lake/flights"), "--out", "lake", "--merge-below", "100KiB")
        produce_under_kills(workspace, remaining, followers)
        followed = pa.ipc.open_stream(workspace.finish(pipe)).read_all()
        require_all_flights(workspace, followed, workspace.consume("flights"), followers.finish())


def through_spark(binary):
    text = "Spark gets the source's answer by streaming, in a batch and from Parquet, while a node is killed"
    with check(text), Workspace(binary, size=3) as workspace:
        workspace.cluster.new_topic("flights", PARTITIONS)
        workspace.run(*PRODUCE, input=b"".join(lines()))
        workspace.run("quipu", "export", "flights", "--out", "lake")
        spark = workspace.start("spark", "python", installs.HERE / "spark_flights.py", workspace.cluster.bootstrap, QUERY)
        first_batch = workspace.directory / "checkpoint/commits/0"
        eventually(lambda: first_batch.exists() or spark.poll() is not None, "Spark committed no batch", TIMEOUT)
        workspace.cluster.kill(eventually(lambda: workspace.cluster.leaders("flights").get(0), "partition 0 has no leader", TIMEOUT))
        answers = json.loads(workspace.finish(spark))
        for path in ["streaming", "batch", "parquet"]:
            require_same([tuple(row) for row in answers[path]], source_answer())
        exported, streamed = (len(list(workspace.directory.glob(files))) for files in ["lake/flights/*/*.parquet", "streamed/*.parquet"])
        print(f"files for {PARTITIONS} partitions: {exported} from the export, {streamed} from Structured Streaming")
        require(exported == PARTITIONS < streamed, "the export must write one file for each partition, and Spark more")
