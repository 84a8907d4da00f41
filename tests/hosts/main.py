"""Runs parts of the suite in a sandbox. `run` installs its tools."""

import os
import sys
import tempfile
import traceback
from pathlib import Path

import artifacts
import chart
import package
import sandbox
from cluster import Cluster
from shell import say, sh


class Suite:
    def __init__(self, scratch):
        self.scratch = scratch
        self.new = artifacts.Version.prepare(scratch / "new", Path(os.environ["QUIPU"]))
        self.old = artifacts.Version.prepare(scratch / "old", Path(os.environ["OLD"]), os.environ["RELEASE"])
        # The default tag of the chart.
        self.tag = sh("$QUIPU -V").split()[1]
        self.cluster = None
        os.chdir(self.new.root)

    def use_helm(self, version):
        sh(f"ln -sf $HELM_{version}/bin/helm {self.scratch}/bin")

    def start_cluster(self):
        self.new.build_image(self.tag)
        self.old.build_image("old")
        artifacts.build_pause_image(self.scratch)
        self.cluster = Cluster(self.scratch)
        chart.prepare(self)
        say("Kubernetes runs")

    def run(self, part):
        say(f"== {part}")
        if part == "systemd":
            return package.systemd(self)
        if not self.cluster:
            self.start_cluster()
        self.use_helm(3)
        try:
            chart.PARTS[part](self)
        except Exception:
            print(chart.describe())
            raise
        chart.clear()


def run_inside(scratch, parts):
    """Ends at the first failure, because that leaves the machines in an unknown state."""
    sandbox.become_hub()
    (scratch / "bin").mkdir()
    # A proxy or a profile of the caller must not apply to the machines.
    for name in list(os.environ):
        if name.lower().endswith("_proxy") or name.startswith(("HELM_KUBE", "HELM_NAMESPACE", "QUIPU_", "XDG_")):
            del os.environ[name]
    os.environ.update(HOME=str(scratch), PATH=f"{scratch}/bin:/usr/sbin:/usr/bin:/sbin:/bin")
    try:
        suite = Suite(scratch)
        for part in parts:
            suite.run(part)
    except Exception:
        print(sh(f"tail -n 3 {scratch}/*.log 2>&1 | cut -c -300 || true"))
        traceback.print_exc()
        say("FAILED")
        return 1
    say("all parts have passed")
    return 0


def main(parts):
    unknown = set(parts) - {*chart.PARTS, "systemd"}
    if unknown:
        return f"error: there is no part {', '.join(unknown)}: the first lines of tests/hosts/run list them"
    if os.getpid() == 1:
        return run_inside(Path(os.environ["SCRATCH"]), parts)
    with tempfile.TemporaryDirectory(prefix="quipu-hosts-") as scratch:
        os.environ["SCRATCH"] = scratch
        return sandbox.run_apart([sys.executable, "-B", "-u", __file__, *parts])


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
