"""Writes and reads through the HTTP API."""

import time

from web import Web

# The replicas have evicted a record of this age, so it comes from the bucket.
EVICTED_AGE = 150
# A reader continues here after an error.
cursor = {}


def produce(worker):
    with Web(worker.port("http")) as web:
        for _ in worker.ticks(2):
            numbers = worker.take(10)
            web.call(
                "POST",
                f"/api/v1/topics/{worker.name}/records",
                [{"value": worker.value(it)} for it in numbers],
            )
            worker.acknowledged(numbers)


def read_page(worker, web):
    """Returns the number of records."""
    start = (
        "&".join(f"{name}={value}" for name, value in cursor.items()) or "from=earliest"
    )
    page = web.call(
        "GET", f"/api/v1/topics/{worker.name}/records?{start}&limit=50&wait=1s"
    )
    for record in page["records"]:
        worker.read(record["value"], record["partition"], record["offset"])
    cursor.update(cursor=page["cursor"], topic_id=page["topic_id"])
    return len(page["records"])


def consume(worker):
    with Web(worker.port("http")) as web:
        while True:
            if read_page(worker, web) < 50:
                time.sleep(2)


def consume_late(worker):
    while True:
        # The writer takes five numbers in a second, and the topic has one partition.
        position = int(cursor.get("cursor", "0:0").partition("@")[0].partition(":")[2])
        if worker.is_ending() or worker.next - position > 5 * EVICTED_AGE + 50:
            with Web(worker.port("http")) as web:
                read_page(worker, web)
        time.sleep(0.5)
