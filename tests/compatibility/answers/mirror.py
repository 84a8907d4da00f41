"""Mirrors. Each node copies from a source of its own, which runs the release.

A request is a call of gRPC, or `source ARGUMENTS` for a command to the source. `SOURCE` stands for
the source's Kafka address, and `REGISTRY` for the URL of its registry.
"""

from answers.front import Front
from answers.grpc import Grpc


class Mirror(Grpc):
    requests = "mirror"
    random_fields = frozenset({"lag_ms"})

    def __init__(self, binary, directory, release=None):
        super().__init__(binary, directory, release)
        self.source = Front(self.release.binary, directory / "source")

    def start(self):
        self.source.start()
        super().start()

    def kill(self):
        super().kill()
        self.source.kill()

    def dispatch(self, request):
        if request.startswith("source "):
            return self.source.command(request.removeprefix("source "))
        request = request.replace("SOURCE", self.source.node.kafka)
        return super().dispatch(request.replace("REGISTRY", f"http://{self.source.node.schemas}"))
