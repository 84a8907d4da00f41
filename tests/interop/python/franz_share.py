"""Runs the share group tests of the franz-go module, and prints a line with each result."""

import os
import pathlib
import re
import subprocess
import sys

from features import BOOTSTRAP

PACKAGE = "github.com/twmb/franz-go/pkg/kgo"
PROGRAM = pathlib.Path(__file__).resolve().parent.parent / "go/franz"
# This test expects every record, but its consumers can release one record five times. A group with
# Kafka's default settings must drop the record then.
LEFT_OUT = "TestShareGroupETL"

done = subprocess.run(
    ["go", "test", "-v", "-vet=off", "-count=1", "-timeout=5m", "-run=^TestShareGroup", f"-skip=^{LEFT_OUT}$", PACKAGE],
    cwd=PROGRAM,
    env={"KGO_TEST_RECORDS": "20000", "KGO_LOG_LEVEL": "none", **os.environ, "KGO_SEEDS": BOOTSTRAP},
    stdout=subprocess.PIPE,
    text=True,
)
if done.returncode != 0:
    print(done.stdout[-20_000:], file=sys.stderr)
# A test skips itself if the broker lacks a request, so that is a failure too.
for verdict, test in re.findall(r"^--- (\w+): (\w+)", done.stdout, re.MULTILINE):
    print(f"{test}\tok\t" if verdict == "PASS" else f"{test}\tfail\tgo test reported {verdict}")
