"""An S3 server on loopback that keeps only small objects, so a benchmark measures the broker alone.

Usage: forgetful_store.py PORT COUNTER. It appends the size of each dropped object to the file
COUNTER. It serves one bucket of any name, and checks no signature.
"""

import socket
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, unquote, urlsplit

MAX_KEPT_BYTES = 1 << 20
objects: dict[str, bytes] = {}


def key_of(path: str) -> str:
    return unquote(urlsplit(path).path).lstrip("/").partition("/")[2]


def listing(prefix: str) -> bytes:
    parts = [key[len(prefix) :].partition("/") for key in list(objects) if key.startswith(prefix)]
    entries = {
        f"<CommonPrefixes><Prefix>{prefix}{name}/</Prefix></CommonPrefixes>"
        if slash
        else f"<Contents><Key>{prefix}{name}</Key><Size>0</Size>"
        "<LastModified>2027-01-01T00:00:00Z</LastModified></Contents>"
        for name, slash, _ in parts
    }
    return f"<ListBucketResult>{''.join(sorted(entries))}</ListBucketResult>".encode()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def log_message(self, *_: object) -> None:
        pass

    def answer(self, status: int, body: bytes = b"", content_range: str = "") -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("ETag", '"0"')
        if content_range:
            self.send_header("Content-Range", content_range)
        self.end_headers()
        self.wfile.write(body)

    def drop(self, size: int) -> None:
        # The headers have brought the first bytes. MSG_TRUNC discards the others without a copy.
        left, unused = size - len(self.rfile.read1(MAX_KEPT_BYTES)), bytearray(MAX_KEPT_BYTES)
        while left > 0:
            received = self.connection.recv_into(unused, min(left, len(unused)), socket.MSG_TRUNC)
            if received == 0:
                raise ConnectionError("the broker has ended an upload")
            left -= received
        with open(sys.argv[2], "a") as counter:
            print(size, file=counter)

    def do_PUT(self) -> None:
        key, size = key_of(self.path), int(self.headers.get("Content-Length", 0))
        body = b""
        if size > MAX_KEPT_BYTES:
            self.drop(size)
        else:
            body = self.rfile.read(size)
        if source := self.headers.get("x-amz-copy-source"):
            body = objects[key_of(source)]
        if self.headers.get("If-None-Match") and key in objects:
            return self.answer(412)
        objects[key] = body
        self.answer(200, b"<CopyObjectResult/>" if source else b"")

    def do_GET(self) -> None:
        query, body = parse_qs(urlsplit(self.path).query), objects.get(key_of(self.path))
        if "list-type" in query:
            self.answer(200, listing(query.get("prefix", [""])[0]))
        elif body is None:
            self.answer(404)
        elif span := self.headers.get("Range", "").removeprefix("bytes="):
            first, last = map(int, span.split("-"))
            self.answer(206, body[first : last + 1], f"bytes {span}/{len(body)}")
        else:
            self.answer(200, body)

    def do_DELETE(self) -> None:
        objects.pop(key_of(self.path), None)
        self.answer(204)


ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
