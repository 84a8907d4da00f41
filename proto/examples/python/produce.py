"""Stores each line KEY:VALUE of the standard input once.

Usage: python produce.py HOST:PORT[,HOST:PORT…] TOPIC
"""

import itertools
import sys

from cluster import Cluster
from quipu.v1.quipu_pb2 import PlainRecord
from quipu.v1.records_pb2 import AppendRequest, OpenProducerRequest

addresses, topic = sys.argv[1:]
cluster = Cluster(addresses)
producer = cluster.call("OpenProducer", OpenProducerRequest(topic=topic)).producer
while lines := list(itertools.islice(sys.stdin.buffer, 100)):
    pairs = (line.rstrip(b"\n").partition(b":") for line in lines)
    records = [PlainRecord(key=key, value=value) for key, _, value in pairs]
    producer = cluster.call("Append", AppendRequest(producer=producer, records=records)).producer
