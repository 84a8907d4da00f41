"""Prints the records of a topic as a member of a group, until Ctrl-C or SIGTERM.

Usage: python consume.py HOST:PORT[,HOST:PORT…] TOPIC GROUP
"""

import signal
import sys
import threading

from cluster import Cluster
from quipu.v1.records_pb2 import CloseConsumerRequest, OpenConsumerRequest, PollRequest

addresses, topic, group = sys.argv[1:]
stop = threading.Event()
for number in signal.SIGINT, signal.SIGTERM:
    signal.signal(number, lambda *_: stop.set())

cluster = Cluster(addresses)
consumer = cluster.call("OpenConsumer", OpenConsumerRequest(group=group, topic=topic)).consumer
while not stop.is_set():
    polled = cluster.call("Poll", PollRequest(consumer=consumer))
    for record in polled.records:
        sys.stdout.buffer.write(b"%d\t%d\t%s\t%s\n" % (record.partition, record.offset, record.key, record.value))
    sys.stdout.buffer.flush()
    # The next call with this token commits the records.
    consumer = polled.consumer
cluster.call("CloseConsumer", CloseConsumerRequest(consumer=consumer))
