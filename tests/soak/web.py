"""A JSON client for the HTTP API, SQS and the schema registry. It never repeats a request."""

import http.client
import json

TIMEOUT = 30


class Refusal(Exception):
    pass


class Web:
    """One connection to a node."""

    def __init__(self, port):
        self.connection = http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.connection.close()

    def text(self, method, path, body=None, headers=None, allowed=()):
        """Returns the body of the response, or None if its status is one of `allowed`."""
        data = None if body is None else json.dumps(body).encode()
        self.connection.request(
            method, path, data, headers or {"Content-Type": "application/json"}
        )
        response = self.connection.getresponse()
        text = response.read().decode()
        if response.status in allowed:
            return None
        if response.status >= 300:
            raise Refusal(f"{response.status} {text}")
        return text

    def call(self, *arguments, **options):
        return json.loads(self.text(*arguments, **options) or "null")
