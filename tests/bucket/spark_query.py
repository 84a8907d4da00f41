"""Prints the offsets and values that Spark reads, as JSON. Arguments: the brokers, a time in ms."""

import json
import sys

from pyspark.sql import SparkSession

brokers, since = sys.argv[1:]
spark = (
    SparkSession.builder.config("spark.jars.packages", "org.apache.spark:spark-sql-kafka-0-10_2.13:4.3.0")
    .config("spark.ui.enabled", False)
    .getOrCreate()
)
source = {"kafka.bootstrap.servers": brokers, "kafka.isolation.level": "read_committed"}
payments = source | {"subscribe": "payments", "startingOffsets": "earliest"}

stream = spark.readStream.format("kafka").load(**payments, maxOffsetsPerTrigger=2500)
stream.writeStream.trigger(availableNow=True).start("streamed", "parquet", checkpointLocation="checkpoint").awaitTermination()
queries = {
    "batch": spark.read.format("kafka").load(**payments),
    "streaming": spark.read.parquet("streamed"),
    "since": spark.read.format("kafka").load(**source, subscribe="orders", startingTimestamp=since),
}
print(json.dumps({name: sorted(records.selectExpr("offset", "string(value)").collect()) for name, records in queries.items()}))
