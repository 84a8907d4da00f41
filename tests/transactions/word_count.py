"""Counts words with Kafka Streams and `exactly_once_v2`, while instances and nodes are killed.

The application writes every update of a count. For a word that occurs n times, the output must
therefore have the counts 1 to n, each once.
"""

import collections

from applications import Site, java, require_same
from checks import check


def updates(site):
    counts = collections.Counter(word for line in site.values("lines") for word in line.split())
    return [f"{word}={count}" for word, total in counts.items() for count in range(1, total + 1)]


def run(binary):
    version, command = java("streams", "kafka-streams")
    text = f"Kafka Streams {version} counts each word once, while both instances and all three nodes are killed in turn"
    with check(text), Site(binary, "counts") as site:

        def start(instance):
            site.start(instance, [*command, "WordCount", site.cluster.bootstrap, instance, site.files / instance])

        def catch_up(when):
            wanted = set(updates(site))
            site.wait_until(lambda: wanted <= set(site.values("counts")), f"counts are missing {when}")

        writer = site.feed("lines", lambda number: f"a{number % 7} b{number % 31}")
        start("first")
        start("second")
        site.wait_for_output(1, "at the start")
        for node, instances in [(1, []), (2, ["first"]), (3, ["second"])]:
            site.cluster.kill(node)
            for instance in instances:
                site.kill(instance)
                start(instance)
            catch_up(f"while node {node} is down")
            site.cluster.wait_until_healthy()
        writer.stop()
        catch_up("at the end")
        # A word that is counted twice could follow the last correct count.
        site.wait_until(lambda: is_idle(site), "the application has unprocessed input")
        require_same(site.values("counts"), updates(site))
        print(f"{len(updates(site))} counts are committed, and {site.count_aborted()} are aborted")


def is_idle(site):
    """Tells whether the group has committed the offsets of all records in its topics."""
    group = site.cluster.query_json("group", "describe", "word-count") or {"partitions": []}
    offsets = {(row["topic"], row["partition"]): row["offset"] or 0 for row in group["partitions"]}
    return all(
        offset < offsets.get((topic, partition), 0)
        for topic in ["lines", "word-count-words-repartition"]
        for partition, offset, _ in site.cluster.records(topic, "--skip-open-transactions")
    )
