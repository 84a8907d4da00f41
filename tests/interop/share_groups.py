"""Lists the test programs of the clients that have a share consumer."""

import collections
import pathlib
import sys

SCRIPTS = pathlib.Path(__file__).resolve().parent / "python"

# `nodes` is the size of the cluster. `command` receives the command of the client's main test
# program and returns that of the suite.
Suite = collections.namedtuple("Suite", ["nodes", "command", "tests"])

COMMON_TESTS = ["members share records", "accept, release and reject", "idempotent producer and a full queue"]
JAVA_TESTS = [
    "lock renewal",
    "dead letters with records",
    "dead letters without records",
    "backoff",
    "delivery time",
    "order by key",
]
FRANZ_TESTS = ["TestShareGroup", "TestShareGroupAckOnClose", "TestShareGroupOffsetsAdmin"]

SUITES = {
    "kafka-clients (Java)": Suite(1, lambda main: [*main[:-1], "Share"], COMMON_TESTS + JAVA_TESTS),
    "confluent-kafka": Suite(1, lambda main: [*main[:-1], SCRIPTS / "confluent_share.py"], COMMON_TESTS),
    "franz-go": Suite(3, lambda _: [sys.executable, SCRIPTS / "franz_share.py"], FRANZ_TESTS),
}


def result_table(results):
    """Returns the results as a table with a row for each client and test."""
    rows = [
        f"| {client} | {test} | {'yes' if result == 'ok' else 'no: ' + note} |"
        for (client, test), (result, note) in results.items()
    ]
    return "\n".join(["| client | test | works |", "|---|---|---|", *rows]) + "\n"
