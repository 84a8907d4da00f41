"""Consumer groups continue after a restore, although the leader epochs start again."""

import clients
from checks import check, require
from clients import require_same, write

ROUNDS, RECORDS = 8, 500
# The protocol of each group, and the number of records that it reads before the restore.
GROUPS = {"middle": ("classic", 3210), "end": ("classic", ROUNDS * RECORDS), "modern": ("consumer", 3456)}


def move_leader(cluster):
    target = cluster.leaders("orders")[0] % len(cluster.nodes) + 1
    cluster.ok("cluster", "transfer-leader", "orders", "--partition", 0, "--to", target)


def run(stage):
    old = stage.new_cluster("old", 3)
    old.create("orders")
    writer, records = clients.producer(old), []
    for _ in range(ROUNDS):
        move_leader(old)
        records += write(writer, "orders", range(len(records), len(records) + RECORDS))
    for group, (protocol, count) in GROUPS.items():
        clients.read_in_group(old, "orders", group, count, {"group.protocol": protocol, "auto.offset.reset": "earliest"})
    old_epoch = min(clients.committed(old, "orders", group)[0].leader_epoch for group in GROUPS)
    old.save()
    old.erase()

    new = stage.new_cluster("new", 3, url=None)
    new.take_over()
    new_epoch = new.partitions("orders")[0]["leader_epoch"]
    require(new_epoch < old_epoch, f"the epoch {new_epoch} is not below the committed epoch {old_epoch}")
    writer = clients.producer(new)
    records += write(writer, "orders", ["new"])
    for group, (protocol, count) in GROUPS.items():
        with check(f"a group with the {protocol} protocol continues at offset {count}, from epoch {old_epoch} or more to {new_epoch}"):
            found = clients.read_in_group(new, "orders", group, len(records) - count, {"group.protocol": protocol})
            require_same(found, records[count:], "records")
    with check("a consumer of restored records keeps its position when the leader changes"):
        # The small queue keeps the consumer's fetches among the restored records.
        settings = {"auto.offset.reset": "earliest", "queued.min.messages": 1, "max.partition.fetch.bytes": 16384, "fetch.queue.backoff.ms": 10}
        with clients.consumer(new, "late", settings) as reader:
            reader.subscribe(["orders"])
            found = clients.take(reader, 3000)
            move_leader(new)
            records += write(writer, "orders", ["moved"])
            require_same(found + clients.take(reader, len(records) - 3000), records, "records")
