"""A node, with the command line and the HTTP port, which the requests of all fronts can use."""

import http.client
import json
import shlex

from answers import metrics
from node import PATIENCE, Node, run, until


def parsed(text):
    """Returns JSON as values, so that added fields can be told from other changes."""
    if text.startswith(("{", "[")):
        for parse in (json.loads, lambda it: [json.loads(line) for line in it.splitlines()]):
            try:
                return parse(text)
            except ValueError:
                continue
    return text


def exchange(address, method, path, body, headers, context=None):
    if context:
        connection = http.client.HTTPSConnection(address, timeout=PATIENCE, context=context)
    else:
        connection = http.client.HTTPConnection(address, timeout=PATIENCE)
    try:
        connection.request(method, path, body.encode() or None, headers)
        response = connection.getresponse()
        return response, response.read().decode(errors="backslashreplace")
    finally:
        connection.close()


class Front:
    """Each method that sends a request returns the answer, and whether that is a refusal."""

    # The name of the file in requests/.
    requests = None
    # The options of the node, and those with which a command logs in.
    options = ()
    login = ()
    # The fields of this front whose values are random.
    random_fields = frozenset()

    def __init__(self, binary, directory, release=None):
        directory.mkdir()
        self.binary = self.cli = binary
        self.directory = directory
        self.release = release or self
        self.node = Node(directory / "data")

    def start(self):
        def is_ready():
            assert self.node.process.poll() is None, self.node.log.read_text()
            return self.run(["cluster", "status", *self.login]).returncode == 0

        self.node.start(self.binary, "dev", *self.options, directory=self.directory)
        until("the start", is_ready)

    def kill(self):
        self.node.kill()

    def dispatch(self, request):
        prefix, _, rest = request.partition(" ")
        shared = {"quipu": self.command, "http": self.http, "metric": self.metric}
        return shared[prefix](rest) if prefix in shared else self.ask(request)

    def ask(self, request):
        raise NotImplementedError

    def run(self, arguments, text=""):
        return run(self.cli, self.node.grpc, arguments, text, self.directory)

    def command(self, request):
        r"""`ARGUMENTS [<<< INPUT]`, where \n ends a line of the input."""
        arguments, _, text = request.partition(" <<< ")
        done = self.run(shlex.split(arguments), text.replace(r"\n", "\n"))
        answer = {"status": done.returncode, "out": parsed(done.stdout), "err": done.stderr}
        return answer, done.returncode != 0

    def http(self, request, address=None):
        method, path, body = [*request.split(" ", 2), ""][:3]
        response, text = exchange(address or self.node.http, method, path, body, {})
        kind = response.getheader("Content-Type", "")
        # The pages of the console are for people.
        body = None if kind.startswith("text/html") else parsed(text)
        return {"status": response.status, "type": kind, "body": body}, response.status >= 400

    def metric(self, name):
        return metrics.names(self).get(name), False

    def scrape(self, context=None):
        response, text = exchange(self.node.http, "GET", "/metrics", "", {}, context)
        assert response.status == 200, text
        return text
