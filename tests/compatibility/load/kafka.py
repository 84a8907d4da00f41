"""An idempotent producer and a group of librdkafka. Neither is ever restarted."""

import json

from confluent_kafka import Consumer, KafkaException, Producer

from load.client import Client
from node import PATIENCE

PARTITIONS = 3


class Kafka(Client):
    name = "kafka"
    interruptions = (KafkaException,)

    def create(self):
        self.cluster.ok(self.cluster.old, f"topic create {self.name} --partitions {PARTITIONS}")
        servers = ",".join(node.kafka for node in self.cluster.nodes.values())
        common = {"bootstrap.servers": servers, "log_level": 2}
        self.producer = Producer(common | {"enable.idempotence": True, "message.timeout.ms": 0})
        group = {"group.id": self.name, "auto.offset.reset": "earliest"}
        self.consumer = Consumer(common | group | {"enable.auto.commit": False})
        self.consumer.subscribe([self.name])

    def send(self):
        for partition in range(PARTITIONS):
            value = str(self.account.next_number())
            self.producer.produce(self.name, value, partition=partition, on_delivery=self.delivered)
        self.producer.poll(0)

    def delivered(self, error, message):
        self.account.expect(not error, f"the producer has given up a record: {error}")
        if not error:
            self.account.acknowledge([int(message.value())])

    def flush(self):
        self.account.expect(self.producer.flush(PATIENCE) == 0, "records are still in flight")

    def receive(self):
        messages = []
        for message in self.consumer.consume(1000, timeout=0.5):
            if message.error():
                self.count(f"receive: {message.error()}")
            else:
                messages.append(message)
        if not messages:
            return
        self.account.read(int(it.value()) for it in messages)
        offsets = self.consumer.commit(asynchronous=False)
        committed = {it.partition: it.offset for it in offsets if not it.error}
        covered = [it for it in messages if it.offset() < committed.get(it.partition(), 0)]
        self.account.finish(int(it.value()) for it in covered)

    def audit(self):
        self.consumer.close()
        lines = self.cluster.ok(self.cluster.new, f"consume {self.name} --format json").splitlines()
        records = [*map(json.loads, lines)]
        self.account.check_stored(int(it["value"]) for it in records)
        for partition in range(PARTITIONS):
            numbers = [int(it["value"]) for it in records if it["partition"] == partition]
            self.account.expect(numbers == sorted(numbers), f"{partition} is out of order")
