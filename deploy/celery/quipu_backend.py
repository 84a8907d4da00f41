"""Stores the results of Celery as keys with an expiry. docs/migrating.md explains its use.

Unlike Celery's own backend for Redis, this one polls. It has no counter for chords, because a task
that is delivered again would count twice.
"""

from typing import Any

import redis
from celery.backends.base import KeyValueStoreBackend
from celery.exceptions import ImproperlyConfigured


class Backend(KeyValueStoreBackend):  # type: ignore[misc]
    supports_autoexpire = True

    def __init__(self, url: str, **options: Any) -> None:
        super().__init__(url=url, expires_type=int, **options)
        if not self.expires:
            raise ImproperlyConfigured("each key of Quipu needs an expiry: set result_expires")
        self.client = redis.Redis.from_url(url)

    def __reduce__(self, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None) -> Any:
        return super().__reduce__(args, {**(kwargs or {}), "url": self.url})

    def get(self, key: bytes) -> Any:
        return self.client.get(key)

    def mget(self, keys: list[bytes]) -> Any:
        return self.client.mget(keys)

    def set(self, key: bytes, value: bytes) -> None:
        self.client.set(key, value, ex=self.expires)

    def delete(self, key: bytes) -> None:
        self.client.delete(key)

    def exception_safe_to_retry(self, exc: Exception) -> bool:
        return isinstance(exc, redis.ConnectionError | redis.TimeoutError | redis.exceptions.TryAgainError)
