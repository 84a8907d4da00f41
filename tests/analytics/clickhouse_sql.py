"""Executes a file of ClickHouse SQL. Arguments: the expected output, the file. The last statement
is repeated until it has this output, because the Kafka engine works in the background."""

import importlib.util
import pathlib
import sys
import time

TIMEOUT = 120

# The package's __init__.py opens and closes a connection. After that, the process cannot create a
# Kafka table ("Shutdown was called"). So register the package without executing it.
sys.modules["chdb"] = importlib.util.module_from_spec(importlib.util.find_spec("chdb"))
connection = importlib.import_module("chdb._chdb").connect("clickhouse")

expected, file = sys.argv[1:]
*definitions, query = pathlib.Path(file).read_text().strip().rstrip(";").split(";")
for statement in definitions:
    connection.query(statement, "TSV")
deadline = time.monotonic() + TIMEOUT
while (result := str(connection.query(query, "TSV"))) != expected and time.monotonic() < deadline:
    time.sleep(0.5)
print(result)
connection.close()
