"""Registers schemas, finds each one by its id on any node, and erases it."""

import json

from journal import events
from web import Web


def unread(worker):
    """Returns the ids that were acknowledged before an error, by the numbers of their records."""
    ids = {}
    for _, kind, fields in events(worker.directory, worker.name):
        if kind == "id":
            ids[int(fields[0])] = fields[1]
        elif kind == "read":
            ids.pop(int(fields[0]), None)
    return ids


def look_up(worker, identifier):
    with Web(worker.port("schema")) as web:
        found = web.call("GET", f"/schemas/ids/{identifier}", allowed=[404])
    if worker.expect(found, f"the id {identifier} is unknown"):
        worker.read(json.loads(found["schema"])["fields"][0]["default"])


def register(worker):
    for identifier in unread(worker).values():
        look_up(worker, identifier)
    with Web(worker.port("schema")) as web:
        for _ in worker.ticks(4):
            for subject in web.call("GET", "/subjects?deleted=true"):
                web.call("DELETE", f"/subjects/{subject}", allowed=[404])
                web.call("DELETE", f"/subjects/{subject}?permanent=true", allowed=[404])
            [number] = worker.take(1)
            field = {"name": "value", "type": "string", "default": worker.value(number)}
            schema = json.dumps({"type": "record", "name": "Soak", "fields": [field]})
            identifier = web.call(
                "POST", f"/subjects/soak-{number}/versions", {"schema": schema}
            )["id"]
            worker.note("id", number, identifier)
            worker.note("ack", number)
            for _ in range(3):
                look_up(worker, identifier)
