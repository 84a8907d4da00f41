"""AMQP. A request is `METHOD ARGUMENTS`: a method of pika's channel, and its arguments in YAML.

The channel has confirms. An error starts a new connection. `connect {vhost: NAME}` opens another
connection, and `consume {queue: NAME}` waits for a message and acknowledges it.
"""

from datetime import datetime

import pika
import yaml
from pika import exceptions

from answers.front import Front
from node import PATIENCE, until


def plain(value):
    if isinstance(value, pika.frame.Method):
        return plain(value.method)
    if isinstance(value, pika.amqp_object.AMQPObject):
        return {"class": value.NAME} | plain(vars(value))
    if isinstance(value, dict):
        return {key: plain(it) for key, it in value.items()}
    if isinstance(value, list | tuple):
        return [plain(it) for it in value]
    if isinstance(value, datetime):
        return value.isoformat()
    return repr(value) if isinstance(value, bytes) else value


class Amqp(Front):
    requests = "amqp"
    random_fields = frozenset({"rate"})
    connection = channel = None

    def ask(self, request):
        method, _, text = request.partition(" ")
        try:
            return plain(self.call(method, yaml.safe_load(text) or {})), False
        except (exceptions.ChannelClosedByBroker, exceptions.ConnectionClosedByBroker) as error:
            answer = {"code": error.reply_code, "text": error.reply_text}
            return answer | {"error": type(error).__name__}, True
        except (exceptions.UnroutableError, exceptions.NackError) as error:
            returned = [(it.method, it.properties, it.body) for it in error.messages]
            return {"error": type(error).__name__, "returned": plain(returned)}, True
        except exceptions.ProbableAccessDeniedError as error:
            return {"error": str(error)}, True

    def call(self, method, arguments):
        if method == "connect":
            return self.connect(**arguments)
        # On the same connection, pika would raise the error of a closed channel again.
        if not self.channel.is_open:
            self.connect()
        if method in ("consume", "open_channel"):
            return getattr(self, method)(**arguments)
        if "properties" in arguments:
            arguments["properties"] = pika.BasicProperties(**arguments["properties"])
        result = getattr(self.channel, method)(**arguments)
        # These methods have no reply, so only the next one shows their error.
        if method in ("basic_ack", "basic_nack", "basic_reject"):
            self.channel.basic_qos()
        return result

    def connect(self, vhost="/"):
        if self.connection and self.connection.is_open:
            self.connection.close()
        host, port = self.node.amqp.split(":")
        timeouts = {"socket_timeout": PATIENCE, "stack_timeout": PATIENCE}
        parameters = pika.ConnectionParameters(host, int(port), vhost, heartbeat=0, **timeouts)
        self.connection = pika.BlockingConnection(parameters)
        self.open_channel()
        return self.connection._impl.server_properties

    def open_channel(self, confirms=True):
        if self.channel and self.channel.is_open:
            self.channel.close()
        self.channel = self.connection.channel()
        if confirms:
            self.channel.confirm_delivery()

    def consume(self, queue):
        received = []
        self.channel.basic_consume(queue, lambda _, *it: received.append(it), consumer_tag="tag")
        until(f"a message of {queue}", lambda: self.connection.process_data_events() or received)
        self.channel.basic_ack(received[0][0].delivery_tag)
        self.channel.basic_cancel("tag")
        return received
