"""Starts the clients of all protocols, and judges their accounts."""

from load.amqp import Amqp
from load.bucket import Points, Tiered
from load.cli import Follower, Group, Queue
from load.export import Export, RolledExport
from load.jobs import Jobs, Scheduled
from load.kafka import Kafka
from load.mirror import Mirror
from load.redis import Keys, Stream
from load.schemas import Schemas
from load.sqs import Sqs
from node import until


class Clients:
    def __init__(self, cluster):
        kinds = (Kafka, Group, Follower, Queue, Sqs, Amqp, Stream, Keys)
        kinds += (Jobs, Scheduled, Schemas, Mirror, Export, RolledExport)
        tiered = Tiered(cluster)
        # The audit of the points comes last, because it restores the records of the others.
        self.all = [*(kind(cluster) for kind in kinds), tiered, Points(cluster, tiered)]

    def start(self):
        for client in self.all:
            client.create()
        for client in self.all:
            client.start()

    def expect_no_violations(self):
        found = [f"{it.name}: {what}" for it in self.all for what in it.account.violations]
        assert not found, "\n".join(found)

    def wait(self, what, condition):
        def is_met():
            self.expect_no_violations()
            return condition()

        until(what, is_met)

    def expect_progress(self):
        """Each client must send and read a new record, or its account would prove nothing."""
        for client, sent in [(it, it.account.sent) for it in self.all]:
            self.wait(
                f"the client {client.name} sends and reads a record",
                lambda client=client, sent=sent: client.account.has_delivered_after(sent),
            )

    def finish(self):
        for client in self.all:
            client.stop(client.send)
            client.flush()
        for client in self.all:
            self.wait(
                f"the client {client.name} reads each acknowledged record",
                lambda client=client: not client.account.unread(),
            )
            client.stop(client.receive)
            client.audit()
        self.expect_no_violations()

    def close(self):
        for client in self.all:
            client.close()

    def report(self):
        for client in self.all:
            print(f"        {client.name}: {client.account}")
            if unread := client.account.unread():
                print(f"          not read: {unread[:100]}")
            for error, count in client.errors.most_common():
                print(f"          {count} times {error}")
