"""Runs the transaction tests that librdkafka and franz-go ship, each against three nodes."""

import contextlib
import os
import pathlib
import re

from checks import check, client, install, kafka_jars, require, succeed
from client_suites import SUITE_TIMEOUT, build_librdkafka
from nodes import Cluster
from programs import HERE

LIBRDKAFKA_TESTS = {
    "0103_transactions": "commits, aborts, offsets and fencing",
    "0098_consumer_txn": "reading the transactions of Java and librdkafka",
    "0129_fetch_aborted_msgs": "fetches with only aborted records",
}


def enable_consumer_test(runner, sources):
    """Test 0098 needs RapidJSON, and librdkafka's CMake files do not look for it."""
    install("rapidjson-dev")
    test, condition = sources / "0098-consumer-txn.cpp", "#if WITH_RAPIDJSON"
    if condition in test.read_text():
        test.write_text(test.read_text().replace(condition, "#if 1"))
    succeed("cmake", "--build", runner.parent.parent, "--target", "test-runner", timeout=None)


def provide_java_producer(directory, sources):
    """Test 0098 calls `make java` and java/run-class.sh in its working directory."""
    classes = f"{kafka_jars()}/*:{directory}/java"
    succeed("javac", "-proc:none", "-cp", classes, "-d", directory / "java", sources / "java/TransactionProducerCli.java")
    (directory / "Makefile").write_text("java:\n")
    script = directory / "java/run-class.sh"
    script.write_text(f'#!/bin/sh\nexec java -XX:TieredStopAtLevel=1 -cp "{classes}" "$@"\n')
    script.chmod(0o700)


def librdkafka(binary):
    runner, sources = build_librdkafka()
    enable_consumer_test(runner, sources)
    with contextlib.closing(Cluster(binary)) as cluster:
        directory = pathlib.Path(cluster.directory)
        provide_java_producer(directory, sources)
        (directory / "test.conf").write_text(f"bootstrap.servers={cluster.bootstrap}\ntest.timeout.multiplier=10\n")
        for test, subject in LIBRDKAFKA_TESTS.items():
            with check(f"test {test[:4]}: {subject}"):
                variables = {"TESTS": test[:4], "TEST_KAFKA_VERSION": "4.3.0", "CI": "true", "KAFKA_PATH": directory}
                printed = succeed(runner, cwd=directory, env={**os.environ, **variables}, timeout=SUITE_TIMEOUT)
                require(re.search(rf" {test} +\| +PASSED", printed), printed)
                skipped = re.findall(r".*(?:SKIP:|SKIPPING).*", printed)
                require(not skipped, skipped)


def franz_go(binary):
    if not client("franz-go"):
        return
    with check("TestTxnEtl with 20,000 records"), contextlib.closing(Cluster(binary)) as cluster:
        variables = {"KGO_SEEDS": cluster.bootstrap, "KGO_TEST_RECORDS": "20000", "KGO_LOG_LEVEL": "none"}
        command = ["go", "test", "-v", "-vet=off", "-count=1", "-run=^TestTxnEtl$", "github.com/twmb/franz-go/pkg/kgo"]
        printed = succeed(*command, cwd=HERE / "go/franz", env={**os.environ, **variables}, timeout=SUITE_TIMEOUT)
        require("--- PASS: TestTxnEtl " in printed and "--- SKIP" not in printed, printed)
