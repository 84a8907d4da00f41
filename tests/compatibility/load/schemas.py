"""A client of the schema registry that asks the nodes in turn."""

import http.client
import json
import random
import urllib.error
import urllib.request

from load.client import Client
from node import PATIENCE

SUBJECTS = 3


def text_of(number):
    field = {"name": "number", "type": "int", "default": number}
    return json.dumps({"type": "record", "name": "Row", "fields": [field]}, separators=(",", ":"))


def subject_of(number):
    return f"numbers-{number % SUBJECTS}"


class Schemas(Client):
    """Each number is a version. Every tenth one is erased, and its id must stay unused."""

    name = "schemas"
    interruptions = (OSError, http.client.HTTPException)
    interval = 0.5

    def call(self, request, number=None):
        method, path = request.split()
        url = f"http://{self.next_node().schemas}{path}"
        body = number and json.dumps({"schema": text_of(number)}).encode()
        headers = {"Content-Type": "application/json"}
        try:
            sent = urllib.request.Request(url, body, headers, method=method)
            with urllib.request.urlopen(sent, timeout=PATIENCE) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            text = f"{error.code} {error.read().decode()}"
            assert error.code >= 500, f"{request}: {text}"
            raise OSError(text) from error

    def create(self):
        self.ids, self.versions = {}, {}

    def send(self):
        number = self.account.next_number()
        is_erased = number % 10 == 0
        subject = f"erased-{number}" if is_erased else subject_of(number)
        given = self.call(f"POST /subjects/{subject}/versions", number)["id"]
        self.account.expect(given not in self.ids.values(), f"the id {given} was given twice")
        self.ids[number] = given
        if is_erased:
            self.call(f"DELETE /subjects/{subject}")
            self.call(f"DELETE /subjects/{subject}?permanent=true")
        else:
            self.account.acknowledge([number])

    def compare(self, number, found):
        version = self.versions.setdefault(number, found["version"])
        expected = {"subject": subject_of(number), "version": version}
        expected |= {"id": self.ids[number], "schema": text_of(number)}
        self.account.expect(expected.items() <= found.items(), f"{expected} has become {found}")

    def look_up(self, number):
        text = self.call(f"GET /schemas/ids/{self.ids[number]}")["schema"]
        self.account.expect(text == text_of(number), f"the id of {number} has the text {text}")
        self.compare(number, self.call(f"POST /subjects/{subject_of(number)}", number))

    def receive(self):
        for number in self.account.unread():
            self.look_up(number)
            self.account.read([number])
        # Another release may have stored an earlier version.
        if self.versions:
            self.look_up(random.choice(list(self.versions)))

    def audit(self):
        for _ in self.cluster.nodes:
            listed = self.call(f"GET /schemas?subjectPrefix=numbers-&limit={self.account.sent}")
            numbers = [json.loads(it["schema"])["fields"][0]["default"] for it in listed]
            self.account.check_stored(numbers)
            # This includes the versions whose reply was lost.
            ids = self.ids | {number: it["id"] for number, it in zip(numbers, listed, strict=True)}
            self.account.expect(len(set(ids.values())) == len(ids), f"an id is shared: {ids}")
            for number, found in zip(numbers, listed, strict=True):
                if number in self.ids:
                    self.compare(number, found)
