"""Spark's Kafka source reads records from the bucket and from the disks in one query."""

import json
import pathlib
import time

import clients
import installs
from checks import check
from clients import require_same
from seam import write_transactions

PROGRAM = pathlib.Path(__file__).resolve().with_name("spark_query.py")


def run(stage):
    installs.pip("pyspark==4.3.0")
    cluster = stage.new_cluster("cluster")
    _, committed = write_transactions(cluster, "payments")
    cluster.create("orders")
    first = int(time.time() - 3600) * 1000
    orders = clients.write(clients.producer(cluster), "orders", range(4000), timestamp=lambda number: first + number)
    cluster.wait_for_eviction("orders", 2000)
    stage.environment["PYSPARK_PYTHON"] = str(installs.PYTHON)
    answers = json.loads(stage.finish(stage.start("spark", installs.PYTHON, PROGRAM, cluster.bootstrap, str(first + 1234))))
    for name, expected, text in [
        ("batch", committed, "a batch query returns the committed records of both tiers"),
        ("streaming", committed, "Structured Streaming returns them too"),
        ("since", orders[1234:], "a query starts at a time that is only in the bucket"),
    ]:
        with check(f"Spark: {text}"):
            require_same([(offset, value.encode()) for offset, value in answers[name]], expected, "records")
