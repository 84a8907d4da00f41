"""Runs the transaction test that franz-go ships, against three nodes."""

import contextlib
import os

from checks import check, require, succeed
from client_suites import SUITE_TIMEOUT
from nodes import Cluster
from programs import HERE


def franz_go(binary):
    with check("TestTxnEtl with 20,000 records"), contextlib.closing(Cluster(binary)) as cluster:
        variables = {"KGO_SEEDS": cluster.bootstrap, "KGO_TEST_RECORDS": "20000", "KGO_LOG_LEVEL": "none"}
        command = ["go", "test", "-v", "-vet=off", "-count=1", "-run=^TestTxnEtl$", "github.com/twmb/franz-go/pkg/kgo"]
        printed = succeed(*command, cwd=HERE / "go/franz", env={**os.environ, **variables}, timeout=SUITE_TIMEOUT)
        require("--- PASS: TestTxnEtl " in printed and "--- SKIP" not in printed, printed)
