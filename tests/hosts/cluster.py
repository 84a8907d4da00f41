"""A cluster of Kubernetes. The hub has its control plane, CoreDNS and the only kube-proxy."""

import json
import os
import secrets
import signal
import sys
from pathlib import Path

import sandbox
from sandbox import HUB
from shell import sh, start, until

MACHINES = 5
VOLUMES = 30
SERVICES = "10.79.0.0/16"
CONTROLLERS = """deployment disruption endpointslice garbagecollector nodelifecycle persistentvolume-binder podgc
    pv-protection pvc-protection replicaset root-ca-cert-publisher serviceaccount statefulset taint-eviction-controller"""


def create(*objects):
    sh("kubectl create --filename -", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))


def program(name, **options):
    return start(name, [name, *(f"--{key.replace('_', '-')}={value}" for key, value in options.items())])


class Cluster:
    def __init__(self, scratch):
        self.scratch, self.machines = scratch, {}
        self.login = scratch / "kubeconfig"
        tools = ["$KUBERNETES/bin/kube*", "$KUBERNETES/bin/etcd", "$COREDNS/bin/coredns"]
        sh(f"ln -s -t {scratch}/bin {' '.join(tools)} $CONTAINERD/usr/bin/{{containerd*,ctr}} $CONTAINERD/usr/sbin/runc")
        os.environ["KUBECONFIG"] = str(self.login)
        for number in range(1, MACHINES + 1):
            sandbox.plug_in(f"machine-{number}", number)
            sh(f"ip route add 10.78.{number}.0/24 via {sandbox.address_of(number)}")
        # A packet for a Service needs a route before kube-proxy's rules give it another address.
        sh(f"ip link add services up type veth peer name unused && ip link set unused up && ip route add {SERVICES} dev services src {HUB}")
        self.start_control_plane()
        for number in range(1, MACHINES + 1):
            self.power_on(f"machine-{number}")
        self.create_namespace_and_volumes()
        until(f"kubectl wait --for=condition=Ready node {' '.join(self.machines)}")
        self.start_network()

    def start_control_plane(self):
        key, certificate, tokens = (self.scratch / it for it in ("api.key", "api.crt", "tokens.csv"))
        token, server = secrets.token_hex(), f"https://{HUB}:6443"
        tokens.write_text(f"{token},operator,operator,system:masters\n")
        sh(f"""
            openssl req -x509 -noenc -newkey rsa:2048 -subj /CN=api -addext subjectAltName=IP:{HUB} -keyout {key} -out {certificate}
            kubectl config set-cluster suite --server {server} --certificate-authority {certificate}
            kubectl config set-credentials suite --token {token}
            kubectl config set-context suite --cluster suite --user suite --namespace logs
            kubectl config use-context suite
        """)
        etcd = "http://127.0.0.1:2379"
        program("etcd", data_dir="/run/etcd", listen_client_urls=etcd, advertise_client_urls=etcd)
        program(
            "kube-apiserver",
            advertise_address=HUB,
            authorization_mode="RBAC",
            bind_address=HUB,
            endpoint_reconciler_type="none",
            etcd_servers=etcd,
            kubelet_preferred_address_types="InternalIP",
            service_account_issuer=server,
            service_account_key_file=key,
            service_account_signing_key_file=key,
            service_cluster_ip_range=SERVICES,
            tls_cert_file=certificate,
            tls_private_key_file=key,
            token_auth_file=tokens,
        )
        until("kubectl get --raw /readyz")
        common = {"kubeconfig": self.login, "leader_elect": "false", "secure_port": 0}
        program("kube-scheduler", **common)
        program(
            "kube-controller-manager",
            controllers=",".join(CONTROLLERS.split()),
            flex_volume_plugin_dir="/run/volume-plugins",
            root_ca_file=certificate,
            use_service_account_credentials="true",
            **common,
        )

    def create_namespace_and_volumes(self):
        """Each machine sees each directory, as it could attach a network volume."""
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        objects = [{"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "logs", "labels": labels}}]
        anywhere = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
        for number in range(VOLUMES):
            directory = self.scratch / f"volumes/{number}"
            (directory / "lost+found").mkdir(mode=0o700, parents=True)
            spec = {
                "accessModes": ["ReadWriteOnce"],
                "capacity": {"storage": "20Gi"},
                "local": {"path": str(directory)},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [anywhere]}},
            }
            objects.append({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": f"disk-{number}"}, "spec": spec})
        create(*objects)
        until("kubectl get serviceaccount default")

    def start_network(self):
        program(
            "kube-proxy",
            cluster_cidr="10.78.0.0/16",
            conntrack_max_per_core=0,
            conntrack_tcp_timeout_close_wait=0,
            conntrack_tcp_timeout_established=0,
            hostname_override="machine-1",
            iptables_localhost_nodeports="false",
            kubeconfig=self.login,
            masquerade_all="true",
            oom_score_adj=Path("/proc/self/oom_score_adj").read_text().strip(),
            proxy_mode="iptables",
        )
        corefile = self.scratch / "Corefile"
        corefile.write_text(f". {{\n bind {HUB}\n kubernetes cluster.local {{\n kubeconfig {self.login}\n }}\n cache 5\n}}\n")
        program("coredns", conf=corefile)
        search = "logs.svc.cluster.local svc.cluster.local"
        sandbox.replace_file("/etc/resolv.conf", f"nameserver {HUB}\nsearch {search}\n")
        until("iptables --table nat --numeric --list KUBE-SERVICES && getent hosts kubernetes.default.svc.cluster.local")

    def power_on(self, name):
        if name in self.machines:
            sh(f"iptables --table raw --delete PREROUTING --in-interface {name} --jump DROP")
        enter = "; ".join(f"echo $$ >{it}/cgroup.procs" for it in sandbox.create_groups(name))
        boot = [*sandbox.UNSHARE, sys.executable, "-B", Path(__file__).with_name("machine.py"), name, name.split("-")[1]]
        self.machines[name] = start(name, ["nsenter", f"--net=/run/netns/{name}", "sh", "-c", f'{enter}; exec "$@"', "sh", *boot])

    def power_off(self, name):
        """No other machine may receive the end of a connection."""
        sh(f"iptables --table raw --append PREROUTING --in-interface {name} --jump DROP")
        os.kill(sandbox.first_child(self.machines[name]), signal.SIGKILL)
        self.machines[name].wait()

    def on_machine(self, name, script):
        return sh(script, through=["nsenter", "--all", "--target", str(sandbox.first_child(self.machines[name]))])
