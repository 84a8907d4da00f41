"""Writes queues and schedules for write_data.py."""

import kafka_requests as kafka
from node import until
from steps import json_step, lines, refused_step, text_step


def write_queues(writer):
    writer.create("jobs")
    writer.create("jobs.dead")
    writer.ok("queue create jobs --dead-letter-topic jobs.dead --backoff 1s,2s --max-attempts 7")
    writer.ok("queue send jobs", lines(["accepted", "dead", "locked"]))
    assert writer.ok("queue receive jobs --count 1") == "accepted\n"
    assert writer.ok("queue receive jobs --count 1 --action reject") == "dead\n"
    received = writer.sqs("ReceiveMessage", "jobs", VisibilityTimeout=43200, WaitTimeSeconds=20)
    assert [it["Body"] for it in received["Messages"]] == ["locked"]
    writer.ok("queue send jobs --at 2200-01-01T00:00:00Z", "delayed\n")
    writer.ok("queue send jobs", "waiting\n")
    until("the dead letter", lambda: writer.ok("consume jobs.dead") == "dead\n")
    writer.stays(writer.recorded("dlq list jobs.dead --json"))

    [queue] = writer.recorded("queue describe jobs --json")["output"]
    kept = {"settings": queue["settings"], "delayed": 1}
    take = [
        text_step("queue claim jobs --partition 0 --offset 2 --action accept", "locked\n"),
        text_step("queue receive jobs --count 1 --wait 60s", "waiting\n"),
    ]
    describe = "queue describe jobs --json"
    writer.changes(
        json_step(describe, kept), take, json_step(describe, kept | {"waiting": 0, "locked": 0})
    )

    writer.create("reminders")
    writer.ok("schedule create reminders backup --cron '0 3 29 2 *' --name leap-day --key k")
    writer.stays(writer.recorded("schedule list reminders --json"))
    # The topic stays empty, so the node never calls the URL.
    writer.create("hooks")
    writer.ok("push create hooks --url https://hooks.invalid/orders --order key")
    writer.stays(writer.recorded("push list --json"))


def write_backlog(writer):
    """With 16 MiB of memory, the backlog exceeds its window, and the queue parks the rest."""
    values = [number % 97 for number in range(15_000)]
    writer.create("backlog")
    writer.ok("queue create backlog")
    writer.ok("queue send backlog --priority 1", lines(values))
    writer.ok("queue send backlog --priority 9", "urgent\n")
    receive = "queue receive backlog --wait 60s --count"
    assert writer.ok(f"{receive} 1") == "urgent\n"
    # Each message in the window takes over 100 bytes.
    assert 100_000 < (used := writer.metric("quipu_queue_memory_bytes")) < 100 * len(values), used
    describe = "queue describe backlog --json"
    writer.changes(
        json_step(describe, {"waiting": len(values)}),
        [text_step(f"{receive} {len(values)}", lines(values))],
        json_step(describe, {"waiting": 0, "locked": 0}),
    )


def write_one_time_schedules(writer):
    """One schedule is cancelled, and the test cancels another one by its id."""
    writer.create("alarms")
    for day in (1, 2, 3):
        writer.ok(f"schedule create alarms day-{day} --key k --at 2200-01-0{day}T00:00:00Z")
    listing = "schedule list alarms --once --json"
    first, second, third = writer.recorded(listing)["output"]
    writer.ok(f"schedule delete alarms {second['id']}")
    cancel = text_step(f"schedule delete alarms {first['id']}")
    writer.changes(json_step(listing, first, third), [cancel], json_step(listing, third))


def write_share_group(writer):
    """The metadata has the topic of a share group, so no other queue may endanger its records."""
    for topic in ("shared", "unshared"):
        writer.create(topic)
    request = kafka.reset_share_group("sharers", "shared")
    until("the share group", lambda: writer.send(request).endswith(kafka.SHARE_GROUP_IS_RESET))
    create = "queue create unshared --group sharers --config quipu.share.overflow=drop-oldest"
    assert "share group" in (done := writer.run(create)).stderr, done
    writer.stays(refused_step(create, "share group"))


def write_due_record(writer):
    """The record is due after the node has ended, so the next version must publish it, once."""
    writer.create("due", "--partitions 1")
    writer.ok("schedule create due once --delay 15s")
    writer.stays(text_step("consume due", "once\n"))
