"""A mirror whose source is a single node of the old release, which keeps running."""

from load.cli import RECORDS_PER_COMMAND, Commands
from node import Node

PARTITIONS = 2
# The source deletes these records first, so a copy that counts from 0 has the wrong offsets.
FIRST_OFFSET = 7


def place_of(number):
    """Batches of consecutive numbers take turns at the partitions."""
    batch, index = divmod(number - 1, RECORDS_PER_COMMAND)
    turn, partition = divmod(batch, PARTITIONS)
    return partition, FIRST_OFFSET + turn * RECORDS_PER_COMMAND + index


class Mirror(Commands):
    name = "mirror"

    def __init__(self, cluster):
        super().__init__(cluster)
        self.source = Node(cluster.directory / "source")

    def create(self):
        self.source.start(self.cluster.old, "dev")
        self.source.wait_healthy(self.cluster.old)
        self.at_source(f"topic create {self.name} --partitions {PARTITIONS}")
        for partition in range(PARTITIONS):
            place = f"{self.name} --partition {partition}"
            self.at_source(f"produce {place}", "deleted\n" * FIRST_OFFSET)
            self.at_source(f"topic delete-records {place} --before {FIRST_OFFSET}")
        self.cluster.ok(self.cluster.old, f"mirror create east --source {self.source.kafka}")

    def at_source(self, command, text=""):
        return self.source.ok(self.cluster.old, command, text)

    def send(self):
        numbers = [self.account.next_number() for _ in range(RECORDS_PER_COMMAND)]
        partition, _ = place_of(numbers[0])
        text = "".join(f"{it}\n" for it in numbers)
        self.at_source(f"produce {self.name} --partition {partition}", text)
        self.account.acknowledge(numbers)

    def receive(self):
        places = [(int(it["value"]), (it["partition"], it["offset"])) for it in self.records()]
        moved = [(number, place) for number, place in places if place != place_of(number)]
        self.account.expect(not moved, f"not at their offsets: {moved[:10]}")
        self.account.read_all([number for number, _ in places])

    def audit(self):
        super().audit()
        self.cluster.ok(self.cluster.new, "mirror verify east")
        self.cluster.ok(self.cluster.new, "mirror status east")

    def close(self):
        super().close()
        self.source.kill()
