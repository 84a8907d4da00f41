import contextlib
import os

import pytest

import brokers
from client import Client
from raw import Raw


@pytest.fixture(scope="session")
def port():
    """The port of a broker. $AMQP_PORT selects one that already runs on loopback."""
    if "AMQP_PORT" in os.environ:
        yield int(os.environ["AMQP_PORT"])
        return
    with brokers.start() as broker, pytest.MonkeyPatch.context() as patch:
        patch.setenv("QUIPU_BROKER", broker.grpc)
        yield broker.ports[1]


@pytest.fixture
def connect(port):
    """Opens connections, which are closed after the test."""
    with contextlib.ExitStack() as stack:
        yield lambda **options: stack.enter_context(Client(port, **options))


@pytest.fixture
def client(connect):
    return connect()


@pytest.fixture(params=["replicated", "volatile"])
def each(request, connect):
    """A client for each kind of queue, because Quipu implements the kinds separately."""
    return connect(volatile=request.param == "volatile")


@pytest.fixture
def wire(port):
    """A socket on which nothing was sent yet."""
    with contextlib.closing(Raw(port)) as connection:
        yield connection
