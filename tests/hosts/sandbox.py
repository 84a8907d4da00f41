"""Keeps the machines of the suite apart from this one.

They have their own mounts, processes and network, and control groups below those of the caller.
"""

import os
import subprocess
import time
from pathlib import Path

from shell import sh

GROUPS = Path("/sys/fs/cgroup")
# When the first process ends, the kernel ends all others.
UNSHARE = ["unshare", "--mount", "--pid", "--ipc", "--uts", "--cgroup", "--fork", "--kill-child"]
HUB = "10.77.0.1"


def own_groups():
    """Returns the path of this process's control group, by the controllers of each hierarchy."""
    rows = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
    return {names: GROUPS / names.removeprefix("name=") / path.lstrip("/") for _, names, path in rows if names}


def create_groups(name):
    groups = [it / name for it in own_groups().values()]
    for group in groups:
        group.mkdir(exist_ok=True)
        # A new set of processors is empty, and would take no process.
        for setting in group.glob("cpuset.[cm][pe][um]s"):
            setting.write_text((group.parent / setting.name).read_text())
    return groups


def enter_groups(groups):
    for group in groups:
        (group / "cgroup.procs").write_text(str(os.getpid()))


def remove_groups(groups):
    """The kernel needs a moment to end the processes of a namespace."""
    for _ in range(60):
        left = [str(it) for it in groups if it.exists()]
        if not left:
            return
        subprocess.run(["find", *left, "-depth", "-type", "d", "-delete"], stderr=subprocess.DEVNULL)
        time.sleep(1)
    raise OSError(f"processes remain in the control groups {left}")


def run_apart(command):
    """Runs a command in new namespaces, and returns its exit status."""
    groups = create_groups(f"quipu-hosts-{os.getpid()}")
    try:
        return subprocess.run([*UNSHARE, "--net", *command], preexec_fn=lambda: enter_groups(groups)).returncode
    finally:
        remove_groups(groups)


def mount_own_kernel_files():
    """Shows a new namespace its own part of /proc and /sys. It can change only its network there."""
    sh("""
        mount --types proc proc /proc
        for part in /proc/sys /proc/sys/net; do mount --bind $part $part; done
        mount --options remount,bind,ro /proc/sys
        umount --lazy /sys
        mount --types sysfs --read-only sysfs /sys
        for place in /run /sys/fs/cgroup; do mount --types tmpfs --options mode=0755 tmpfs $place; done
    """)
    for names, path in own_groups().items():
        options = f"none,{names}" if names.startswith("name=") else names
        sh(f"mkdir {path} && mount --types cgroup --options {options} cgroup {path}")


def replace_file(path, text):
    """Gives this mount namespace another version of a file."""
    copy = Path("/run", path.strip("/").replace("/", "-"))
    copy.write_text(text)
    sh(f"mount --bind {copy} {path}")


def become_hub():
    """Makes this namespace the router between the machines."""
    mount_own_kernel_files()
    sh(f"ip link set lo up && ip address add {HUB}/32 dev lo")
    Path("/proc/sys/net/ipv4/ip_forward").write_text("1")


def address_of(number):
    return f"10.77.{number}.2"


def plug_in(name, number):
    """Creates the network namespace of a machine, with a cable to the hub."""
    sh(f"""
        ip netns add {name}
        ip link add {name} up type veth peer name eth0 netns {name}
        ip address add 10.77.{number}.1/30 dev {name}
        ip -netns {name} -batch - <<< 'link set lo up
            link set eth0 up
            address add {address_of(number)}/30 dev eth0
            route add default via 10.77.{number}.1'
    """)


def first_child(process):
    return int(Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()[0])
