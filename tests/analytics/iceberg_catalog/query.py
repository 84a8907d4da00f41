"""Usage: query.py ENGINE CATALOG_URL SPARK_JAR < STATEMENTS

Runs a JSON list of statements in one engine, and prints the first row of each. {folder} is the table
in lake/sales, and {catalog} is shop.sales. PyIceberg takes a table and a filter instead of SQL.
"""

import importlib.resources
import json
import os
import sys

engine, url, jar = sys.argv[1:]
folder = os.path.abspath("lake/sales")


def pyiceberg():
    import duckdb
    from pyiceberg.catalog.rest import RestCatalog
    from pyiceberg.table import StaticTable

    def run(statement):
        table, condition, select = statement
        table = StaticTable.from_metadata(folder) if table == "{folder}" else RestCatalog("lake", uri=url).load_table("shop.sales")
        return duckdb.from_arrow(table.scan(row_filter=condition).to_arrow()).aggregate(select).fetchone()

    return run


def install():
    """DuckDB checks the signatures of the extensions when it loads them."""
    import duckdb

    for name in ["avro", "httpfs", "iceberg"]:
        package = importlib.resources.files(f"duckdb_extension_{name}")
        duckdb.install_extension(str(next(package.rglob(f"{name}.duckdb_extension"))))


def duckdb():
    import duckdb

    duckdb.sql(f"SET TimeZone = 'UTC'; ATTACH '' AS lake (TYPE iceberg, ENDPOINT '{url}', AUTHORIZATION_TYPE 'none')")
    return lambda sql: duckdb.sql(sql.format(folder=f"iceberg_scan('{folder}')", catalog="lake.shop.sales")).fetchone()


def spark():
    from pyspark.sql import SparkSession

    settings = {
        "spark.driver.extraClassPath": jar,
        "spark.sql.extensions": "org.apache.iceberg.spark.extensions.IcebergSparkSessionExtensions",
        "spark.sql.session.timeZone": "UTC",
        "spark.sql.shuffle.partitions": "1",
        "spark.ui.enabled": "false",
    }
    for name, kind, option, place in [("lake", "rest", "uri", url), ("files", "hadoop", "warehouse", os.getcwd())]:
        prefix = f"spark.sql.catalog.{name}"
        settings |= {prefix: "org.apache.iceberg.spark.SparkCatalog", f"{prefix}.type": kind, f"{prefix}.{option}": place}
    session = SparkSession.builder.master("local[1]").config(map=settings).getOrCreate()
    return lambda sql: session.sql(sql.format(folder="files.lake.sales", catalog="lake.shop.sales")).first()


run = globals()[engine]()
print(json.dumps([run(statement) for statement in json.load(sys.stdin)], default=str))
