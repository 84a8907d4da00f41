"""Runs the share group tests of the franz-go module, and prints a line with each result."""

import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile

from features import BOOTSTRAP

MODULE = "github.com/twmb/franz-go"
PROGRAM = pathlib.Path(__file__).resolve().parent.parent / "go/franz"


def raise_delivery_limit(work):
    """Copies the module and lets the groups of TestShareGroupETL deliver a record ten times.

    That test expects every record, but its consumers can release one record five times. A group
    with Kafka's default settings must drop the record then."""
    source = subprocess.check_output(["go", "list", "-m", "-f={{.Dir}}", MODULE], cwd=PROGRAM, text=True)
    shutil.copytree(source.strip(), work / "module", copy_function=shutil.copyfile)
    test = work / "module/pkg/kgo/share_test.go"
    text, setting = test.read_text(), '"share.record.lock.duration.ms",'
    at = text.index(setting, text.index("func TestShareGroupETL"))
    test.write_text(f'{text[:at]}"share.delivery.count.limit", "10", {text[at:]}')
    shutil.copy(PROGRAM / "go.sum", work)
    (work / "go.mod").write_text((PROGRAM / "go.mod").read_text() + f"\nreplace {MODULE} => {work}/module\n")
    return work / "go.mod"


with tempfile.TemporaryDirectory() as directory:
    modfile = raise_delivery_limit(pathlib.Path(directory))
    done = subprocess.run(
        ["go", "test", f"-modfile={modfile}", "-v", "-vet=off", "-count=1", "-timeout=5m", "-run=^TestShareGroup", f"{MODULE}/pkg/kgo"],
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
