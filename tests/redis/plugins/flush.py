"""Lets the fixtures of redis-py clean up without FLUSHDB, which Quipu does not have."""

import pytest


@pytest.fixture(autouse=True)
def flush_by_deleting(monkeypatch):
    def flush(client):
        for key in client.keys():
            client.delete(key)

    monkeypatch.setattr("redis.Redis.flushdb", flush)
