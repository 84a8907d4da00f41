"""Replaces what differs between two runs of one binary: ids, times, ports and measurements.
It also replaces the versions of the binaries.

A mask names the type of its value, so that a retyped field is still a difference.
"""

import re
import time
from datetime import datetime

from node import run

# The times in the requests are further from the present.
NEAR_SECONDS = 30 * 86400
DATE = r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(?:\.\d+)?Z?"
ADDRESS_PORT = r"(?:(?<=127\.0\.0\.1:)|(?<=port=))\d+"
RANDOM_TEXTS = {
    r"\b[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}\b": "<uuid>",
    r"\b[0-9a-f]{16}(?=-\d+\b)": "<schedule>",
    r"(?<=producer )\d{6,}": "<producer>",
    r"(?<=<ReceiptHandle>)[^<]+": "<receipt>",
    r"(?<=AWS_SECRET_ACCESS_KEY=)\w+": "<secret>",
    r"^[\w+/]{43}=$": "<signature>",
    # The age of the records with fixed timestamps, in a table.
    r"\b\d{4}\.\dd\b": "<days>",
}
# A leader epoch grows if its partition was idle for long enough.
RANDOM_FIELDS = re.compile(
    r"producer_id|leader_epoch|lag_seconds|retention_ratio|remaining_ms|memory_bytes|processor_cores"
    r"|disk_free_bytes|(records|produced|consumed)_per_second"
)
# These mean that there is no value.
ABSENT = ("", -1, "-1")


def is_near(seconds):
    return abs(seconds - time.time()) < NEAR_SECONDS


def mask_number(number):
    for unit, scale in (("s", 1), ("ms", 1000)):
        if is_near(number / scale):
            return f"<time in {unit}>"
    return None


def mask_date(match):
    return "<date>" if is_near(datetime.fromisoformat(match[0]).timestamp()) else match[0]


def version_pattern(binaries):
    """Matches the versions of these binaries, with the commit that a build from git adds."""
    versions = {run(it, "", ["--version"]).stdout.split()[1] for it in binaries}
    choices = "|".join(map(re.escape, sorted(versions, key=len, reverse=True)))
    return re.compile(rf"(?<![\d.])({choices})(?!\.?\d)( \([0-9a-f]+\))?")


class Masks:
    def __init__(self, front):
        node = front.node
        self.random_fields = front.random_fields
        self.directory = str(front.directory)
        self.versions = version_pattern({front.binary, front.release.binary})
        names = ("grpc", "kafka", "http", "sqs", "amqp", "redis", "schemas")
        self.ports = {getattr(node, it).split(":")[1]: f"<{it} port>" for it in names}

    def apply(self, value, field=""):
        if isinstance(value, dict):
            return {self.text(str(key)): self.apply(it, key) for key, it in value.items()}
        if isinstance(value, list | tuple):
            return [self.apply(it, field) for it in value]
        if value is None or isinstance(value, bool):
            return value
        is_random = field in self.random_fields or RANDOM_FIELDS.fullmatch(field)
        if is_random and value not in ABSENT:
            return "<text>" if isinstance(value, str) else "<number>"
        if isinstance(value, str):
            return self.text(value)
        mask = self.ports.get(str(value)) if field == "port" else mask_number(value)
        return f"{mask} as a number" if mask else value

    def text(self, text):
        text = text.replace(self.directory, "<directory>")
        text = self.versions.sub("<version>", text)
        text = re.sub(ADDRESS_PORT, lambda it: self.ports.get(it[0], "<port>"), text)
        for pattern, mask in RANDOM_TEXTS.items():
            text = re.sub(pattern, mask, text)
        text = re.sub(DATE, mask_date, text)
        return re.sub(r"\b\d{10,13}\b", lambda it: mask_number(int(it[0])) or it[0], text)
