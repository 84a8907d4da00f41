"""Usage: totals.py TOPIC < EXPRESSIONS

Prints the values of a JSON list of aggregates: over files/TOPIC and over tables/TOPIC in DuckDB, and
over the latter in PyIceberg.
"""

import importlib.resources
import json
import os
import sys

import duckdb
from pyiceberg.table import StaticTable

for name in ["avro", "iceberg"]:
    package = importlib.resources.files(f"duckdb_extension_{name}")
    duckdb.install_extension(str(next(package.rglob(f"{name}.duckdb_extension"))))
topic, select = sys.argv[1], ", ".join(json.load(sys.stdin))
table = os.path.abspath(f"tables/{topic}")
duckdb.register("scanned", StaticTable.from_metadata(table).scan().to_arrow())
sources = {
    "Parquet in DuckDB": f"read_parquet('files/{topic}/*/*.parquet', union_by_name = true)",
    "Iceberg in DuckDB": f"iceberg_scan('{table}')",
    "PyIceberg": "scanned",
}
print(json.dumps({name: duckdb.sql(f"SELECT {select} FROM {it}").fetchone() for name, it in sources.items()}, default=str))
