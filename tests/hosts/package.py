"""Three machines with Debian and systemd, which follow the manual with the package."""

import os
import shutil
import signal
from pathlib import Path

import sandbox
from ledger import Ledger
from shell import from_manual, sh, start, until

NODES = (1, 2, 3)
# The hub's first numbers belong to the machines of Kubernetes.
FIRST_NETWORK = 100
HOSTS = "127.0.0.1 localhost\n" + "".join(f"{sandbox.address_of(FIRST_NETWORK + it)} broker-{it}\n" for it in NODES)
MAIN_PID = "systemctl show quipu --value --property MainPID"


class Machine:
    def __init__(self, scratch, node):
        self.node, self.name = node, f"broker-{node}"
        self.root = scratch / self.name
        sh(f"cp -a $DEBIAN {self.root}")
        (self.root / "etc/hosts").write_text(HOSTS)
        (self.root / "etc/hostname").write_text(self.name)
        sandbox.plug_in(self.name, FIRST_NETWORK + node)
        self.boot()

    def boot(self):
        group = Path(sandbox.GROUPS, "systemd", self.name)
        group.mkdir(exist_ok=True)
        script = f"""
            echo $$ >{group}/cgroup.procs
            export SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=0 LD_LIBRARY_PATH=$(echo $NSPAWN/usr/lib/*/systemd)
            exec $NSPAWN/usr/bin/systemd-nspawn --boot --directory {self.root} --machine {self.name} --keep-unit \
                --network-namespace-path /run/netns/{self.name} --register no --link-journal no --resolv-conf off --console passive
        """
        self.nspawn = start(self.name, ["bash", "-c", script])
        pid = self.nspawn.pid
        until(f"grep -x systemd /proc/$(cut -d ' ' -f 1 /proc/{pid}/task/{pid}/children)/comm", seconds=60)
        until("[[ $(systemctl is-system-running) == @(running|degraded) ]]", through=self.entrance())

    def entrance(self):
        target = ["--target", str(sandbox.first_child(self.nspawn))]
        variables = ["PATH=/usr/sbin:/usr/bin", "HOME=/root", "QUIPU_CERTS_DIR=/root/certs/users/admin", f"QUIPU_BROKER={self.name}:9093"]
        return ["nsenter", *target, "--all", "--root", "--wd", "env", "--ignore-environment", "--chdir=/root", *variables]

    def run(self, script):
        return sh(script, through=self.entrance())

    def lose_power(self):
        os.kill(sandbox.first_child(self.nspawn), signal.SIGKILL)
        self.nspawn.wait()

    def install(self, package):
        """Follows the guide, which replaces the configuration before the first start."""
        shutil.copy(package, self.root / "root/quipu.deb")
        steps = from_manual("install.md", "With the Debian package", replacing={"broker-1": self.name, "apt-get": "apt-get --yes"})
        installation, rest = steps.split("\n", 1)
        self.run(f"ln -sf quipu.deb {installation.split('./')[1].split()[0]}\n{installation}")
        self.run(f"sed 's/\\.example\\.com//g' /usr/share/doc/quipu/examples/node-{self.node}.toml >/etc/quipu/quipu.toml\n{rest}")

    def upgrade(self, package):
        shutil.copy(package, self.root / "root/new.deb")
        self.run("quipu cluster status")
        before, settings = self.run(MAIN_PID), self.run("cat /etc/quipu/quipu.toml")
        self.run("apt-get --yes install ./new.deb")
        assert self.run(MAIN_PID) == before, "the package has restarted the broker"
        assert self.run("cat /etc/quipu/quipu.toml") == settings
        self.run("systemctl restart quipu && quipu cluster status --wait 10m")
        assert self.run(f"/proc/$({MAIN_PID})/exe -V") == sh("$QUIPU -V")


def systemd(suite):
    old, new = suite.old.build_package(), suite.new.build_package()
    sandbox.replace_file("/etc/hosts", HOSTS)
    sh(from_manual("install.md", "Certificates", replacing={"quipu cert": "$QUIPU cert"}))
    machines = [Machine(suite.scratch, it) for it in NODES]
    for machine in machines:
        shutil.copytree("certs", machine.root / "root/certs")
        machine.install(old)
    first, second, third = machines

    def settle():
        first.run("quipu cluster status --wait 5m")

    settle()
    first.run("quipu topic create orders --partitions 6")
    brokers = ",".join(f"{it.name}:9093" for it in machines)
    ledger = Ledger(QUIPU_BROKER=brokers, QUIPU_CERTS_DIR=str(Path("certs/users/admin").resolve()))
    ledger.catch_up("three nodes run the package of 0.6")

    for machine in machines:
        machine.upgrade(new)
    ledger.catch_up("they are upgraded one at a time")

    status = first.run(f"cat /proc/$({MAIN_PID})/status")
    assert "Seccomp:\t2" in status and f"CapEff:\t{0:016}" in status, status
    before = first.run(MAIN_PID)
    first.run("systemctl reload quipu")
    settle()
    assert first.run(MAIN_PID) == before
    second.run("systemctl stop quipu")
    assert second.run("systemctl show quipu --value --property ExecMainStatus") == "0"
    second.run("systemctl start quipu")
    settle()
    ledger.catch_up("the confined unit reloads, stops and starts")

    second.run("systemctl kill --signal KILL quipu")
    until("[ $(systemctl show quipu --value --property NRestarts) = 1 ]", through=second.entrance())
    settle()
    third.lose_power()
    ledger.catch_up("systemd has restarted a killed broker, and two nodes serve without the third")
    third.boot()
    settle()
    ledger.catch_up("the broker has started with its machine")

    third.run("apt-get --yes purge quipu && ! pgrep --exact quipu && test -e /var/lib/quipu/FORMAT")
    third.install(new)
    settle()
    ledger.catch_up("a purge has kept the data for a new installation")
    ledger.stop_and_audit()
    for machine in machines:
        machine.lose_power()
