import contextlib
import secrets

import pytest
import redis

import servers
from raw import Raw


@pytest.fixture(scope="session")
def server():
    with servers.start() as started:
        yield started


@pytest.fixture
def key():
    return f"test:{secrets.token_hex(6)}"


@pytest.fixture(params=[2, 3], ids=["resp2", "resp3"])
def client(request, server):
    with redis.Redis("127.0.0.1", server.ports[1], protocol=request.param, decode_responses=True) as connected:
        yield connected


@pytest.fixture
def connect(server):
    """Opens raw connections, which are closed after the test."""
    with contextlib.ExitStack() as stack:
        yield lambda port=None: stack.enter_context(contextlib.closing(Raw(port or server.ports[1])))


@pytest.fixture
def wire(connect):
    return connect()
