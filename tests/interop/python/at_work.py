"""Runs a client until standard input is closed. Meanwhile, the test kills nodes."""

import sys
import threading
import time

EVERY = 0.005


def at_work(sender, member):
    """Runs `produce TOPIC` or `consume GROUP TOPIC` from the command line and exits. Returns if
    there is no such command.

    `sender(topic)` returns an object with send(value, acked) and close(), which waits for all
    acknowledgements. `member(group, topic)` returns a member as in groups.py.
    """
    if len(sys.argv) < 2:
        return
    ends = threading.Event()
    threading.Thread(target=lambda: (sys.stdin.read(), ends.set()), daemon=True).start()
    mode, *where = sys.argv[1:]
    if mode == "produce":
        produce(sender(*where), ends)
    else:
        consume(member(*where), ends)
    sys.exit()


def once(write, member):
    """Runs `once GROUP TOPIC` from the command line: writes a record, reads one, and exits. The
    first error ends the program. Returns if there is no such command."""
    if sys.argv[1:2] != ["once"]:
        return
    group, topic = sys.argv[2:]
    write(topic, [{"value": b"once"}])
    reader = member(group, topic)
    while not reader.poll():
        pass
    reader.close()
    sys.exit()


def say(*words):
    sys.stdout.write(" ".join(map(str, words)) + "\n")
    sys.stdout.flush()


def produce(sender, ends):
    number = 0
    while not ends.is_set():
        sender.send(b"%d" % number, lambda value=number: say("acked", value))
        number += 1
        time.sleep(EVERY)
    sender.close()


def consume(member, ends):
    # After an error, continue with the next records, as an application would.
    while not ends.is_set():
        try:
            records = member.poll()
            for partition, offset in records:
                say("read", partition, offset)
            if records:
                member.commit()
        except Exception as error:  # noqa: BLE001
            print(f"{type(error).__name__}: {error}", file=sys.stderr)
    member.close()
