"""Runs the stream tests in the source package of redis-py, with both versions of the protocol."""

import os
import subprocess
import tarfile
import tomllib
import xml.etree.ElementTree

import servers
from servers import CACHE, HERE, PYTHON, sh

VERSION = "8.2.1"


def download():
    folder = CACHE / f"redis-{VERSION}"
    if not folder.exists():
        sh(PYTHON, "-m", "pip", "-q", "download", "--no-deps", "--no-binary", "redis", "--dest", CACHE, f"redis=={VERSION}")
        with tarfile.open(CACHE / f"redis-{VERSION}.tar.gz") as archive:
            archive.extractall(CACHE)
    return folder


def run():
    """Exactly the tests of exclusions.toml must fail."""
    folder, report = download(), CACHE / "report.xml"
    exclusions = tomllib.loads((HERE / "exclusions.toml").read_text())["exclusion"]
    expected = {name for it in exclusions for name in it["tests"] if os.environ["REDIS_SERVER"] == it["server"]}
    for protocol in "23":
        with servers.start() as server:
            url = f"redis://127.0.0.1:{server.ports[1]}/0"
            command = [PYTHON, "-B", "-m", "pytest", "-q", "--tb=line", "-p", "no:cacheprovider", "--junitxml", report]
            command += ["-W", "ignore", "tests/test_commands.py", "-k", "test_x", "--protocol", protocol, "--redis-url", url, "--redis-mod-url", url]
            report.unlink(missing_ok=True)
            done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=900)
        assert report.exists(), done.stdout + done.stderr
        cases = {it.get("name"): {child.tag for child in it} for it in xml.etree.ElementTree.parse(report).iter("testcase")}
        failed = {name for name, tags in cases.items() if tags & {"failure", "error"}}
        skipped = sum("skipped" in tags for tags in cases.values())
        passed = len(cases) - len(failed) - skipped
        print(f"RESP{protocol}: {passed} passed, {len(failed)} excluded, {skipped} need a newer Redis")
        assert passed and failed == expected, f"unexpected: {sorted(failed ^ expected)}\n{done.stdout[-6000:]}"
