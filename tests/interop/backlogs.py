"""Reads compacted and transactional topics with clients that are tuned for throughput.

A reader takes the name of a topic with one partition, and reads its committed records from the
start. Its fetches wait up to 500 ms for 1 MiB, and take up to 8 MiB. It prints the key of each
record in a line, up to the key `end`.
"""

import json
import subprocess

from programs import CLIENTS, HERE, SMALL_JVM

TIMEOUT = 180
TOPICS = {"compacted topic": "compacted", "transactional topic": "transactional", "both at once": "both"}
KCAT = ["fetch.min.bytes=1048576", "fetch.wait.max.ms=500", "max.partition.fetch.bytes=8388608"]
# Its Reader ignores the list of aborted transactions, and the flag of control batches.
UNFILTERED = "segmentio/kafka-go"


def reader(name, main, bootstrap):
    """Returns the command of a client's reader. `main` is that of its test program."""
    match name:
        case "kafka-python" | "confluent-kafka" | "aiokafka":
            return [main[0], HERE / "python/backlog_reader.py", name]
        case "kafkajs":
            return [main[0], main[1].with_name("backlog.js")]
        case "kafka-clients (Java)":
            return [*SMALL_JVM, *main[1:-1], "Backlog"]
        case "kcat":
            return ["kcat", "-b", bootstrap, *(f"-X{it}" for it in KCAT), "-C", "-e", "-q", "-f", "%k\n", "-t"]
        case _:
            return [*main, "backlog"]


def write(environment):
    """Fills the topics. Returns the keys that a reader must get from each."""
    _, (python, _) = CLIENTS["confluent-kafka"]()
    command = [python, HERE / "python/backlog_writer.py"]
    return json.loads(subprocess.check_output(command, env=environment, timeout=TIMEOUT))


def check(name, command, environment, wanted):
    try:
        output = subprocess.check_output(command, env=environment, timeout=TIMEOUT, text=True)
    except subprocess.TimeoutExpired:
        return "fail", f"the reader did not reach the end within {TIMEOUT} s"
    except subprocess.CalledProcessError as error:
        return "fail", f"the reader exited with {error.returncode}"
    keys = output.splitlines()
    if keys == wanted:
        return "ok", ""
    if name == UNFILTERED and [key for key in keys if not key.startswith(("aborted", "\0"))] == wanted:
        return "ok", "the client also returns markers and aborted records, because it has no filter for them"
    return "fail", f"{len(keys)} records arrived, which differ from the {len(wanted)} expected ones"


def run(name, main, environment, wanted):
    """Returns the result of a client for each topic."""
    command = reader(name, main, environment["BOOTSTRAP"])
    return {feature: check(name, [*command, topic], environment, wanted[topic]) for feature, topic in TOPICS.items()}
