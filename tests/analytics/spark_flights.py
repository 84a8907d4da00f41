"""Prints Spark's answers to a query over the flights as JSON. Arguments: the brokers, the query."""

import json
import sys

from pyspark.sql import SparkSession, functions

brokers, query = sys.argv[1:]
spark = (
    SparkSession.builder.config("spark.jars.packages", "org.apache.spark:spark-sql-kafka-0-10_2.13:4.3.0")
    .config("spark.sql.shuffle.partitions", 2)
    .config("spark.ui.enabled", False)
    .getOrCreate()
)
topic = {"kafka.bootstrap.servers": brokers, "subscribe": "flights", "startingOffsets": "earliest"}


def decode(records):
    fields = "number LONG, delay LONG, distance LONG, time DOUBLE"
    return records.select(functions.from_json(records.value.cast("string"), fields).alias("flight")).select("flight.*")


def answer(flights):
    flights.createOrReplaceTempView("flights")
    return spark.sql(query).collect()


stream = decode(spark.readStream.format("kafka").load(**topic, maxOffsetsPerTrigger=60_000))
stream.writeStream.trigger(availableNow=True).start("streamed", "parquet", checkpointLocation="checkpoint").awaitTermination()
paths = {
    "streaming": spark.read.parquet("streamed"),
    "batch": decode(spark.read.format("kafka").load(**topic)),
    "parquet": spark.read.parquet("lake/flights"),
}
print(json.dumps({name: answer(flights) for name, flights in paths.items()}))
