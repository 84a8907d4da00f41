"""Writes the data of the schema registry for write_data.py."""

import json
import urllib.request

from node import PATIENCE
from steps import json_step, refused_step, text_step

CITY = {"name": "city", "type": "string"}
NIGHTS = {"name": "nights", "type": "int", "default": 1}
FILES = {
    "visit-1.avsc": json.dumps({"type": "record", "name": "Visit", "fields": [CITY]}),
    "visit-2.avsc": json.dumps({"type": "record", "name": "Visit", "fields": [CITY, NIGHTS]}),
    "money.proto": 'syntax = "proto3"; message Money { int32 cents = 1; }',
    "bill.proto": 'syntax = "proto3"; import "money.proto"; message Bill { Money sum = 1; }',
    "note.json": json.dumps({"title": "Note", "type": "object", "properties": {}}),
    "erased.avsc": '"long"',
    "new.avsc": '"double"',
}


def call(writer, request, body=None):
    method, path = request.split()
    url, headers = f"http://{writer.node.schemas}{path}", {"Content-Type": "application/json"}
    data = body and json.dumps(body).encode()
    request = urllib.request.Request(url, data, headers, method=method)
    with urllib.request.urlopen(request, timeout=PATIENCE) as response:
        return json.load(response)


def write_validated_topic(writer, topic, value, options=""):
    """The stored records stay readable, and the topic accepts only records with its schemas."""
    produce, text = f"produce {topic} --encode {options}", f"{json.dumps(value)}\n"
    writer.ok(produce, text)
    before = writer.recorded(f"consume {topic} --decode")
    assert before["output"][-1] == value, before
    after = before | {"output": [*before["output"], value]}
    writer.changes(before, [text_step(produce, text=text)], after)
    writer.stays(refused_step(f"produce {topic} money.proto", "schema"))


def write_schemas(writer):
    for name, text in FILES.items():
        (writer.directory / name).write_text(text)
    validated = "--config confluent.value.schema.validation=true"
    by_record = "--config confluent.value.subject.name.strategy=RecordNameStrategy"
    writer.create("visits", validated)
    writer.create("bills", f"{validated} {by_record}")
    writer.ok("schema register visits-value visit-1.avsc")
    writer.ok("produce visits --encode", '{"city": "Lima"}\n')
    erased = json.loads(writer.ok("schema register erased erased.avsc --json"))["id"]
    for command in [
        "register visits-value visit-2.avsc",
        "delete visits-value --version 1",
        "delete erased --permanent --yes",
        "register money money.proto",
        "register Bill bill.proto --reference money.proto=money:1",
        "register notes note.json --format json",
        "config --compatibility full",
        "config notes --mode readonly",
    ]:
        writer.ok(f"schema {command}")
    call(writer, "PUT /config/money", {"compatibility": "NONE", "normalize": True})
    call(writer, "PUT /mode/imported", {"mode": "IMPORT"})
    call(writer, "POST /subjects/imported/versions", {"schema": '"int"', "id": 500, "version": 7})

    subjects = ["visits-value", "money", "Bill", "notes", "imported"]
    for path in [
        *(f"/subjects/{it}/versions/latest" for it in subjects),
        "/subjects/visits-value/versions",
        "/subjects/visits-value/versions/1?deleted=true",
        "/subjects/money/versions/1/referencedby",
        "/config",
        "/config/money",
        "/mode/notes",
        "/mode/imported",
    ]:
        request = f"GET {path}"
        writer.stays({"kind": "registry", "request": request, "response": call(writer, request)})
    write_validated_topic(writer, "visits", {"city": "Puno", "nights": 3})
    write_validated_topic(writer, "bills", {"sum": {"cents": 250}}, "--subject Bill")

    # A later release finds these schemas only if it computes the same fingerprints.
    for subject, file in [
        ("visits-value", "visit-2.avsc"),
        ("Bill", "bill.proto --reference money.proto=money:1"),
        ("notes", "note.json --format json"),
    ]:
        known = {"id": call(writer, f"GET /subjects/{subject}/versions/latest")["id"]}
        register = f"schema register {subject}-copy {file} --json"
        writer.checks["writes"].append(json_step(register, known))
    look_up = {"kind": "registry", "request": f"GET /schemas/ids/{erased}"}
    writer.changes(
        look_up | {"response": {"error_code": 40403}},
        [text_step(f"schema register {it} {it}.avsc") for it in ("new", "erased")],
        look_up | {"response": {"schema": FILES["erased.avsc"]}},
    )


def write_lax_schema(writer):
    """Only the setting admits a default of the wrong type."""
    writer.ok("cluster config --set schema.validate.new.schemas=false")
    lax = {"type": "record", "name": "Lax", "fields": [NIGHTS | {"default": "one"}]}
    (writer.directory / "lax.avsc").write_text(json.dumps(lax))
    writer.ok("schema register lax lax.avsc")
    request = "GET /subjects/lax/versions/latest"
    writer.stays({"kind": "registry", "request": request, "response": call(writer, request)})


def expect_next_id(writer):
    """A restore leaves a gap in the ids, but an upgrade does not."""
    writer.checks["written"].append(json_step("schema show new --json", {"id": 501}))
