"""Exports to the store, where a second round needs its conditional writes."""

import json
import random

import pyarrow.dataset as ds
import pyarrow.fs
from checks import check, require
from nodes import eventually
from stage import WAIT
from workspace import kill


def file_system(store):
    if store.scheme == "s3":
        return store.client
    endpoint = {"blob_storage_authority": f"127.0.0.1:{store.port}", "dfs_storage_authority": f"127.0.0.1:{store.port}"}
    return pyarrow.fs.AzureFileSystem(store.account, account_key=store.key, blob_storage_scheme="http", dfs_storage_scheme="http", **endpoint)


def run(stage):
    cluster = stage.new_cluster("exported", url=None)
    files, bucket = file_system(stage.store), stage.store.bucket
    for form, directory in [("parquet", "partition=0"), ("iceberg", "data")]:
        with check(f"an export with --format {form} continues in the store, and has each record once"):
            cluster.new_topic(form, 1)
            export = [stage.binary, "export", form, "--broker", cluster.grpc, "--format", form, "--out", stage.url_of("lake")]
            for first in range(0, 30, 10):
                cluster.quipu("produce", form, lines="".join(json.dumps({"n": n}) + "\n" for n in range(first, first + 10)))
                exporter = stage.start(f"{form}-{first}", *export, "--follow")
                eventually(lambda it=exporter: it.poll() is not None or "exported 10 records" in stage.log(it), "nothing was exported", WAIT)
                require(exporter.poll() is None, stage.log(exporter))
                kill(exporter)
            table = ds.dataset(f"{bucket}/lake/{form}/{directory}", filesystem=files).to_table()
            require(sorted(table["n"].to_pylist()) == list(range(30)), table)
    with check("a large file of an Iceberg table arrives in parts, and is whole"):
        cluster.new_topic("large", 1)
        draw = random.Random(1)
        noise = [draw.randbytes(12_000).hex() for _ in range(2000)]
        cluster.quipu("produce", "large", lines="".join(json.dumps({"noise": it}) + "\n" for it in noise))
        # Only the processes of the stage have the store's endpoint and credentials.
        exporter = stage.start("large", stage.binary, "export", "large", "--broker", cluster.grpc, "--format", "iceberg", "--out", stage.url_of("lake"))
        require(exporter.wait(WAIT) == 0, stage.log(exporter))
        table = ds.dataset(f"{bucket}/lake/large/data", filesystem=files).to_table()
        require(table["noise"].to_pylist() == noise, "the rows differ")
