"""Tests kafka-transactions with transactions that the Java client keeps open."""

import functools

import transactions
from nodes import environment
from tools import Kafka, require


def rows(kafka, *subcommand):
    """Returns the table that the tool prints, with a dictionary for each row."""
    head, *lines = kafka("TransactionsCommand", subcommand=subcommand).strip().splitlines()
    return [dict(zip(head.split(), line.split())) for line in lines]


def list_ids(kafka, test, _):
    states = {row["TransactionalId"]: row["TransactionState"] for row in rows(kafka, "list")}
    require(states.get(test.name) == "Ongoing", states)


def describe(kafka, test, _):
    shown = rows(kafka, "describe", "--transactional-id", test.name)
    require([(row["TransactionState"], row["TopicPartitions"]) for row in shown] == [("Ongoing", f"{test.name}-0")], shown)


def describe_producers(kafka, test, _):
    shown = rows(kafka, "describe-producers", "--topic", test.name, "--partition", "0")
    require(sorted(row["CurrentTransactionStartOffset"] for row in shown) == ["0", "None"], shown)


def find_hanging(kafka, test, _):
    shown = rows(kafka, "find-hanging", "--topic", test.name, "--max-transaction-timeout", "0")
    require(not shown, shown)


def abort(kafka, test, _):
    kafka("TransactionsCommand", subcommand=["abort", "--topic", test.name, "--partition", "0", "--start-offset", "0"])
    test.require_values(["blocked"])


def force_terminate(kafka, test, producer):
    kafka("TransactionsCommand", subcommand=["forceTerminateTransaction", "--transactionalId", test.name])
    test.require_values(["blocked"])
    producer.require_fenced("commit")


SUBCOMMANDS = {
    "list": ("shows an open transaction", list_ids),
    "describe": ("shows its state and partitions", describe),
    "describe-producers": ("shows its first offset", describe_producers),
    "find-hanging": ("does not report it, because its coordinator knows it", find_hanging),
    "abort": ("aborts it in one partition, and readers continue", abort),
    "forceTerminateTransaction": ("aborts it and fences its producer", force_terminate),
}


def run(jars, node, driver):
    """Returns the result of each subcommand."""

    def with_open_transaction(use, test):
        producer = test.driver("init", "begin", test.send("open"))
        test.produce("blocked")
        use(Kafka(jars, node), test, producer)

    scenarios = {name: functools.partial(with_open_transaction, use) for name, (_, use) in SUBCOMMANDS.items()}
    return transactions.run(scenarios, node, driver, environment(node))


def result_table(version, results):
    lines = [
        f"| {name} | {SUBCOMMANDS[name][0]} | {'yes' if result == 'ok' else 'no: ' + note} |"
        for name, (result, note) in results.items()
    ]
    return "\n".join([f"| kafka-transactions {version} | test | works |", "|---|---|---|", *lines]) + "\n"
