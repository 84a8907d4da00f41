"""Runs three nodes, each with any release."""

from node import Node, run

HOLD = "QUIPU_HOLD_FEATURE_LEVEL"


class Cluster:
    def __init__(self, directory):
        self.directory = directory
        self.nodes = {number: Node(directory / f"node-{number}") for number in (1, 2, 3)}
        self.brokers = ",".join(node.grpc for node in self.nodes.values())

    def start(self, number, binary):
        voters = ",".join(f"{number}@{node.grpc}" for number, node in self.nodes.items())
        self.nodes[number].start(binary, "server", "--node-id", str(number), "--voters", voters)

    def run(self, binary, command, text=""):
        return run(binary, self.brokers, command.split(), text)

    def ok(self, binary, command, text=""):
        done = self.run(binary, command, text)
        assert done.returncode == 0, f"{binary} {command}: {done.stderr}"
        return done.stdout

    def kill(self):
        for node in self.nodes.values():
            node.kill()

    def logs(self):
        return "\n".join(node.log.read_text()[-4000:] for node in self.nodes.values())
