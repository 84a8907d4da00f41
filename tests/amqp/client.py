"""A thin layer over pika, with unique names and with waits that have a deadline."""

import collections
import contextlib
import secrets
import time

import pika
import pytest
from pika.exceptions import AMQPError, ChannelClosedByBroker, ConnectionClosedByBroker

TIMEOUT = 15
POLL_INTERVAL = 0.01
# A test that expects no delivery waits this long. A longer time would only find more faults.
QUIET_SECONDS = 0.1

Message = collections.namedtuple("Message", "method properties body")


def unique(stem):
    return f"{stem}-{secrets.token_hex(6)}"


def bodies(messages):
    return [message.body.decode() for message in messages]


def x(**arguments):
    """Returns the table of arguments: `x(max_length=1)` is `{"x-max-length": 1}`."""
    return {f"x-{name.replace('_', '-')}": value for name, value in arguments.items()}


class Inbox(list):
    """The deliveries of a consumer."""

    tag = None

    def add(self, _channel, *message):
        self.append(Message(*message))


class Client:
    """A connection with one channel. `volatile` makes the queues of `queue` exclusive."""

    def __init__(self, port, volatile=False, **options):
        self.connection = pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", port, **options))
        self.channel, self.volatile = self.connection.channel(), volatile

    def __enter__(self):
        return self

    def __exit__(self, *_):
        with contextlib.suppress(AMQPError):
            self.connection.close()

    def exchange(self, kind="direct", **options):
        name = unique("exchange")
        self.channel.exchange_declare(name, kind, **options)
        return name

    def queue(self, name=None, **arguments):
        name = name or unique("queue")
        self.channel.queue_declare(name, durable=not self.volatile, exclusive=self.volatile, arguments=x(**arguments))
        return name

    def temporary(self, exchange=None, key="", arguments=None):
        """Declares a server-named queue, and binds it if there is an exchange."""
        name = self.channel.queue_declare("", exclusive=True).method.queue
        if exchange:
            self.channel.queue_bind(name, exchange, key, arguments)
        return name

    def publish(self, key, *texts, exchange="", mandatory=False, **properties):
        for text in texts:
            self.channel.basic_publish(exchange, key, str(text), pika.BasicProperties(**properties), mandatory)

    def filled(self, count, **arguments):
        """Declares a queue with the messages "0", "1" and so on."""
        queue = self.queue(**arguments)
        self.publish(queue, *range(count))
        self.wait_for_count(queue, count)
        return queue

    def consume(self, queue, channel=None, **options):
        inbox = Inbox()
        inbox.tag = (channel or self.channel).basic_consume(queue, inbox.add, **options)
        return inbox

    def wait(self, condition, what, seconds=TIMEOUT):
        """Processes frames until a condition returns a true value, and returns this value."""
        end = time.monotonic() + seconds
        while not (found := condition()):
            assert time.monotonic() < end, what() if callable(what) else what
            self.connection.process_data_events(POLL_INTERVAL)
        return found

    def receive(self, inbox, count, seconds=TIMEOUT):
        self.wait(lambda: len(inbox) >= count, lambda: f"{count} messages were expected: {bodies(inbox)[:20]}", seconds)
        return inbox

    def quiet(self):
        self.connection.sleep(QUIET_SECONDS)

    def receive_only(self, inbox, count):
        self.receive(inbox, count)
        self.quiet()
        assert len(inbox) == count, bodies(inbox)
        return inbox

    def try_get(self, queue, auto_ack=True):
        message = Message(*self.channel.basic_get(queue, auto_ack))
        return message if message.method else None

    def get(self, queue, auto_ack=True):
        return self.wait(lambda: self.try_get(queue, auto_ack), f"{queue} has no message")

    def drain(self, queue):
        """Takes the waiting messages, and returns their bodies."""
        return bodies(iter(lambda: self.try_get(queue), None))

    def status(self, queue):
        return self.channel.queue_declare(queue, passive=True).method

    def wait_for_count(self, queue, count, seconds=TIMEOUT):
        def counted():
            return self.status(queue).message_count

        self.wait(lambda: counted() == count, lambda: f"{queue} has {counted()} messages instead of {count}", seconds)

    def forget_closure(self):
        """pika raises the error of a closed channel a second time when it next processes events."""
        with contextlib.suppress(ChannelClosedByBroker):
            self.connection.process_data_events()

    def code(self, action):
        """Calls a function with a new channel. Returns the code that closes the channel, or 200."""
        channel = self.connection.channel()
        try:
            action(channel)
        except ChannelClosedByBroker as error:
            self.forget_closure()
            return error.reply_code
        channel.close()
        return 200

    def has_queue(self, name):
        return self.code(lambda channel: channel.queue_declare(name, passive=True)) != 404

    def has_exchange(self, name):
        return self.code(lambda channel: channel.exchange_declare(name, passive=True)) != 404

    def sync(self):
        """Waits until the broker has read the channel's earlier methods."""
        self.channel.exchange_declare("amq.direct", passive=True)

    @contextlib.contextmanager
    def refused(self, code, text=""):
        """Expects that the broker closes the channel, and opens a new one."""
        with pytest.raises(ChannelClosedByBroker) as raised:
            yield
            self.sync()
        assert raised.value.reply_code == code and text in raised.value.reply_text, raised.value
        self.forget_closure()
        self.channel = self.connection.channel()

    @contextlib.contextmanager
    def disconnected(self, code):
        """Expects that the broker closes the connection."""
        with pytest.raises(ConnectionClosedByBroker) as raised:
            yield
            self.sync()
        assert raised.value.reply_code == code, raised.value
