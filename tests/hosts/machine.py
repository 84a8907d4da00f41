"""The first process of a machine of Kubernetes. It takes the machine's name and number."""

import json
import os
import resource
import socket
import sys
from pathlib import Path

import sandbox
from shell import sh, start, until

# A kubelet does not start with other values, and must not change those of the real kernel.
KERNEL_SETTINGS = {
    "kernel/keys/root_maxbytes": 25_000_000,
    "kernel/keys/root_maxkeys": 1_000_000,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
}


def prepare_files(name, home):
    sandbox.mount_own_kernel_files()
    socket.sethostname(name)
    Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
    for setting, value in KERNEL_SETTINGS.items():
        sandbox.replace_file(f"/proc/sys/{setting}", f"{value}\n")
    sh(f"""
        for part in lib log; do mkdir -p {home}/$part && mount --bind {home}/$part /var/$part; done
        mount --bind /dev/null /dev/kmsg
        mount --make-rshared /
    """)


def start_containerd(name, number, scratch):
    bridge = {"type": "bridge", "isDefaultGateway": True, "ipam": {"type": "host-local", "subnet": f"10.78.{number}.0/24"}}
    Path("/run/cni").mkdir()
    Path("/run/cni/pods.conflist").write_text(json.dumps({"cniVersion": "0.4.0", "name": "pods", "plugins": [bridge]}))
    unused = [f"io.containerd.{it}" for it in ("internal.v1.opt", "snapshotter.v1.aufs", "snapshotter.v1.zfs")]
    Path("/run/containerd.toml").write_text(f"""
        version = 2
        disabled_plugins = {json.dumps(unused)}
        [plugins."io.containerd.grpc.v1.cri"]
        cni = {{conf_dir = "/run/cni", bin_dir = "{os.environ["CONTAINERD"]}/usr/lib/cni"}}
        disable_apparmor = true
        restrict_oom_score_adj = true
        sandbox_image = "docker.io/library/pause:test"
    """)
    start(f"{name}-containerd", ["containerd", "--config=/run/containerd.toml"])
    until("ctr version")
    for image in scratch.glob("*.image"):
        sh(f"ctr --namespace k8s.io images import {image}")


def start_kubelet(name, number):
    settings = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"},
        "cgroupDriver": "cgroupfs",
        "clusterDNS": [sandbox.HUB],
        "clusterDomain": "cluster.local",
        "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
        # The disk belongs to the real machine, and may be nearly full.
        "evictionHard": dict.fromkeys(["imagefs.available", "nodefs.available", "nodefs.inodesFree"], "0%"),
        "failSwapOn": False,
        "imageGCHighThresholdPercent": 100,
        "localStorageCapacityIsolation": False,
        "makeIPTablesUtilChains": False,
        "maxOpenFiles": resource.getrlimit(resource.RLIMIT_NOFILE)[1],
        "oomScoreAdj": int(Path("/proc/self/oom_score_adj").read_text()),
        "protectKernelDefaults": True,
        "resolvConf": "",
        "volumePluginDir": "/run/volume-plugins",
    }
    Path("/run/kubelet.json").write_text(json.dumps(settings))
    address, login = sandbox.address_of(number), os.environ["KUBECONFIG"]
    start(f"{name}-kubelet", ["kubelet", "--config=/run/kubelet.json", f"--kubeconfig={login}", f"--node-ip={address}"])


def main(name, number):
    scratch = Path(os.environ["SCRATCH"])
    prepare_files(name, scratch / name)
    start_containerd(name, number, scratch)
    start_kubelet(name, number)
    while True:
        os.wait()


if __name__ == "__main__":
    main(*sys.argv[1:])
