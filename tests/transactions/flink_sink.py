"""Copies a topic with Flink's exactly-once sink. The job fails twice, and then a node is killed."""

from applications import Site, java, require_same
from checks import check, require


def copy(site, command):
    writer = site.feed("input")
    site.start("job", command)
    site.wait_until(lambda: "attempt 2 is restored" in site.log("job"), "the job was not restored twice")
    site.wait_for_output(len(site.values("input")), "after the restores")
    site.cluster.kill(1)
    site.wait_for_output(len(site.values("input")), "while a node is down")
    writer.stop()
    wanted = site.values("input")
    site.wait_until(lambda: site.cluster.committed("copy")[0] == len(wanted), "no checkpoint covers the input")
    site.wait_for_output(len(wanted), "at the end")
    require_same(site.values("output"), wanted)
    require(site.count_aborted() > 0, "no failure has aborted a transaction")


def run(binary):
    version, command = java("flink", "flink-clients")
    # To abort old transactions, the sink probes ids with the first strategy, and lists them with
    # the second one.
    for naming in ["INCREMENTING", "POOLING"]:
        text = f"Flink {version} with {naming} ids copies each record once, through two restores and a killed node"
        with check(text), Site(binary, "output") as site:
            copy(site, [*command, "Copy", site.cluster.bootstrap, naming])
