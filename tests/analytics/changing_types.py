"""Changes the types and the fields of JSON and Avro records at random, and compares the totals."""

import dataclasses
import json
import os
import pathlib
import random
import re
import shlex
import subprocess
from decimal import Decimal
from typing import Any

import iceberg_tables
from checks import check, require
from workspace import TIMEOUT, Workspace

ROUNDS, PARTITIONS = 8, 2
FORMATS = {"files": "parquet", "tables": "iceberg"}
# Each kind of value can follow the earlier ones. No column holds a text beside the numbers.
JSON_KINDS = ["null", "int", "double", "huge", "text"]
AVRO_KINDS = ["int", "long", "double"]


@dataclasses.dataclass
class Field:
    name: str
    # The field is at the top, in the object `inner`, or an array at the top.
    place: str
    kind: int = 0
    aliases: list[str] = dataclasses.field(default_factory=list)
    is_present: bool = True
    numbers: list[Decimal] = dataclasses.field(default_factory=list)

    def column(self) -> str:
        """The first export has seen the first name."""
        name = [*self.aliases, self.name][0]
        return f'"inner".{name}' if self.place == "inner" else name

    def aggregates(self) -> list[str]:
        if self.place == "array":
            return [f"sum(list_count({self.column()}))", f"sum(list_sum({self.column()}))", f"max(list_max({self.column()}))"]
        return [f"{it}({self.column()})" for it in ["count", "sum", "max"]]

    def totals(self) -> list[Decimal]:
        return [Decimal(len(self.numbers)), sum(self.numbers, Decimal()), max(self.numbers)]


class Topic:
    def __init__(self, workspace: Workspace, encoding: str, seed: int) -> None:
        self.workspace, self.name, self.is_avro = workspace, f"{encoding}{seed}", encoding == "avro"
        self.kinds, self.draw = AVRO_KINDS if self.is_avro else JSON_KINDS, random.Random(seed)
        self.fields, self.rows = [Field("f0", "inner"), Field("f1", "top")], 0
        workspace.run("quipu", "topic", "create", self.name, "--partitions", str(PARTITIONS))

    def change(self) -> None:
        self.fields.append(Field(f"f{len(self.fields)}", self.draw.choice(["top", "inner", "array"])))
        for field in self.fields[:-1]:
            # A text can only follow numbers, or its column would be one of texts.
            if self.draw.random() < 0.4 and field.kind + 1 < len(self.kinds) and (field.numbers or field.kind == 0):
                field.kind += 1
            if self.is_avro and field.is_present and self.draw.random() < 0.2:
                field.aliases.append(field.name)
                field.name += "x"
            field.is_present = field is self.fields[0] or self.draw.random() < 0.8

    def value(self, field: Field) -> Any:
        kind = self.kinds[field.kind]
        if kind == "null" or (kind == "text" and field.numbers and self.draw.random() < 0.3):
            return None if kind == "null" else "n/a"
        number: float = self.draw.randrange(-1000, 1000)
        if kind == "double":
            number += self.draw.randrange(4) / 4
        elif kind in ["long", "huge"]:
            number = (2**53 + 1 if kind == "huge" else 2**33) + int(number)
        field.numbers.append(Decimal(number))
        return number

    def record(self) -> dict[str, Any]:
        record: dict[str, Any] = {"inner": {}}
        for field in filter(lambda it: it.is_present, self.fields):
            value = [self.value(field) for _ in range(self.draw.randrange(3))] if field.place == "array" else self.value(field)
            (record["inner"] if field.place == "inner" else record)[field.name] = value
        return record

    def register(self) -> None:
        def declare(field: Field) -> dict[str, Any]:
            kind = self.kinds[field.kind]
            declared = {"type": "array", "items": kind} if field.place == "array" else kind
            return {"name": field.name, "aliases": field.aliases, "type": ["null", declared], "default": None}

        present = [it for it in self.fields if it.is_present]
        inner = {"type": "record", "name": "Inner", "fields": [declare(it) for it in present if it.place == "inner"]}
        fields = [{"name": "inner", "type": inner}, *(declare(it) for it in present if it.place != "inner")]
        (self.workspace.directory / "row.avsc").write_text(json.dumps({"type": "record", "name": "Row", "fields": fields}))
        self.workspace.run("quipu", "schema", "register", f"{self.name}-value", "row.avsc")

    def produce(self) -> None:
        if self.is_avro:
            self.register()
        for partition in range(PARTITIONS):
            records = [self.record() for _ in range(self.draw.randrange(1, 20))]
            lines = "".join(json.dumps(it) + "\n" for it in records).encode()
            self.workspace.run("quipu", "produce", self.name, "--partition", str(partition), *["--encode"] * self.is_avro, input=lines)
            self.rows += len(records)

    def export(self, out: str) -> None:
        """After a stop at a text, runs the command that the error names."""
        command = ["quipu", "export", self.name, "--out", out, "--format", FORMATS[out]]
        for _ in range(len(self.fields) + 1):
            done = subprocess.run(command, capture_output=True, text=True, cwd=self.workspace.directory, env=self.workspace.environment, timeout=TIMEOUT)
            if done.returncode == 0:
                return
            advice = re.search("has a text.*`(quipu .*)`", done.stderr)
            require(advice, done.stderr)
            command = shlex.split(advice[1] if advice else "")
        require(False, f"{command} keeps stopping")

    def require_totals(self) -> None:
        fields = [it for it in self.fields if it.numbers]
        aggregates = ["count(*)", *(it for field in fields for it in field.aggregates())]
        expected = [Decimal(self.rows), *(it for field in fields for it in field.totals())]
        script = iceberg_tables.PROJECT / "totals.py"
        answers = json.loads(self.workspace.run(iceberg_tables.PYTHON, script, self.name, input=json.dumps(aggregates).encode()))
        for reader, found in answers.items():
            for aggregate, value, right in zip(aggregates, found, expected, strict=True):
                require(value is not None and Decimal(value) == right, f"{reader}: {aggregate} is {value} instead of {right}")


def run(binary: pathlib.Path) -> None:
    iceberg_tables.install_readers()
    with Workspace(binary) as workspace:
        workspace.environment["HOME"] = str(iceberg_tables.CACHE)
        for seed in map(int, os.environ.get("SEEDS", "1 2 3").split()):
            for encoding in ["json", "avro"]:
                with check(f"DuckDB and PyIceberg have the totals of {encoding} whose types change, with the seed {seed}"):
                    topic = Topic(workspace, encoding, seed)
                    for _ in range(ROUNDS):
                        topic.produce()
                        for out in FORMATS:
                            topic.export(out)
                        topic.change()
                    topic.require_totals()
