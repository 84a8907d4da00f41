"""A publisher with confirms and a consumer, which move to the next node if theirs stops.

No reply confirms `basic.ack`, so any message can be delivered again.
"""

import pika
from pika import exceptions

from load.client import Client
from node import PATIENCE


class Amqp(Client):
    name = "amqp"
    interruptions = (exceptions.AMQPConnectionError, exceptions.NackError, OSError)
    consumer = None

    def connect(self):
        host, port = self.next_node().amqp.split(":")
        timeouts = {"socket_timeout": PATIENCE, "stack_timeout": PATIENCE}
        parameters = pika.ConnectionParameters(host, int(port), heartbeat=0, **timeouts)
        channel = pika.BlockingConnection(parameters).channel()
        channel.confirm_delivery()
        # Programs declare their topology on each connection.
        channel.exchange_declare("events", "topic", durable=True)
        channel.queue_declare(self.name, durable=True)
        channel.queue_bind(self.name, "events", "number.*")
        return channel

    def create(self):
        self.publisher = self.connect()

    def send(self):
        if not self.publisher.is_open:
            self.publisher = self.connect()
        number = self.account.next_number()
        properties = pika.BasicProperties(delivery_mode=2, user_id="guest")
        self.publisher.basic_publish("events", "number.new", str(number), properties, True)
        self.account.acknowledge([number])

    def receive(self):
        if not (self.consumer and self.consumer.is_open):
            self.consumer = self.connect()
            self.consumer.basic_qos(prefetch_count=20)
            self.consumer.basic_consume(self.name, self.delivered)
        self.consumer.connection.process_data_events(time_limit=0.5)

    def delivered(self, channel, delivery, properties, body):
        number = int(body)
        is_marked = delivery.redelivered or number not in self.account.reads
        self.account.expect(is_marked, f"{number} came again without the flag redelivered")
        self.account.expect(properties.user_id == "guest", f"{number} has lost its user id")
        self.account.read([number])
        channel.basic_ack(delivery.delivery_tag)
