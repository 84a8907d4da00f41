"""The parts of the suite that run the chart. Each begins with an empty namespace."""

import json
import os
from pathlib import Path

from cluster import create
from ledger import Ledger
from shell import from_manual, refused, say, sh, until

GUIDE = "operations/kubernetes.md"
UPGRADE = "helm upgrade logs deploy/helm/quipu --reset-then-reuse-values"
PASSWORD = "first-password"
CONTROLLER = "system:serviceaccount:kube-system:statefulset-controller"
# The guide runs `quipu` in any ready pod.
QUIPU_IN_POD = '#!/bin/sh\nexec kubectl exec service/logs -- /quipu "$@"\n'


def follow(heading, index=0, page=GUIDE, **placeholders):
    return sh(from_manual(page, heading, index, replacing=placeholders))


def field(subject, path):
    return sh(f"kubectl get {subject} --output 'jsonpath={{{path}}}'")


def settle(replicas=3):
    sh(f"""
        kubectl rollout status statefulset logs --timeout 7m
        kubectl wait statefulset/logs --for 'jsonpath={{.status.readyReplicas}}={replicas}' --timeout 5m
    """)
    until("quipu cluster status --wait 1m")


def wait_for_new_pod(name, uid):
    until(f"[ $(kubectl get pod {name} --output 'jsonpath={{.metadata.uid}}') != {uid} ]")
    sh(f"kubectl wait --for condition=Ready pod/{name} --timeout 5m")


def install():
    """Installs the chart of the current directory."""
    sh(from_manual("install.md", "With Helm", replacing={"REGISTRY/quipu": "quipu", "kubectl exec logs-1 -- /quipu user create billing": ""}))


def login(password=PASSWORD):
    file = Path("password").resolve()
    file.write_text(password)
    ca = str(Path("ca.crt").resolve())
    return {"QUIPU_BROKER": "logs:9093", "QUIPU_TLS_CA": ca, "QUIPU_USER": "billing", "QUIPU_PASSWORD_FILE": str(file)}


def start_load():
    sh(f"""
        quipu topic create orders --partitions 6
        echo {PASSWORD} | kubectl exec -i logs-1 -- /quipu user create billing --new-password-file /dev/stdin
        quipu acl allow billing --read --write --topic orders --group billing
    """)
    ledger = Ledger(**login())
    ledger.catch_up("the chart is installed")
    return ledger


def clear():
    sh("""
        for release in $(helm list --short); do helm uninstall $release; done
        kubectl delete pod --all --grace-period 1
        kubectl delete pvc,secret --all
    """)


def upgrade(suite):
    hold = "--set extraEnv[0].name=QUIPU_HOLD_FEATURE_LEVEL --set-string extraEnv[0].value=12"
    sh(f"helm install logs {suite.old.root}/deploy/helm/quipu --set image.tag=old,rolloutGuard=true {hold}")
    settle()
    sh("kubectl get secret logs-node --output 'jsonpath={.data.ca\\.crt}' | base64 --decode >ca.crt")
    ledger = start_load()

    follow("Upgrades", TAG=suite.tag)
    settle()
    assert "the feature level is 12 of 13" in sh("quipu cluster status")
    ledger.catch_up("0.6 is upgraded with a hold")

    sh("helm rollback logs")
    settle()
    assert sh("quipu -V").startswith("quipu 0.6")
    ledger.catch_up("the rollback has returned to 0.6")

    sh(f"{UPGRADE} --set image.tag={suite.tag} --set-json 'extraEnv=[]'")
    settle()
    until("status=$(quipu cluster status); [[ $status != *'feature level'* ]]")
    ledger.catch_up("the upgrade is final")
    ledger.stop_and_audit()


def resize(_suite):
    install()
    ledger = start_load()
    sh(f"{UPGRADE} --set replicas=5")
    settle(5)
    ledger.catch_up("the cluster has five brokers")

    refused(f"{UPGRADE} --set replicas=3", "logs-before-shrink")
    refused("helm rollback logs 1", "logs-before-rollback")
    for hook in ("shrink", "rollback"):
        assert "decommission" in sh(f"kubectl logs logs-before-{hook}")
    assert field("statefulset logs", ".spec.replicas") == "5"
    follow("Remove and add brokers", 1, REVISION=2)
    ledger.catch_up("neither an upgrade nor a rollback removes members")

    sh("quipu cluster decommission 5")
    follow("Remove and add brokers")
    sh("kubectl wait --for delete pod/logs-4 pod/logs-5 --timeout 2m")
    settle()
    until("kubectl wait pdb/logs --for 'jsonpath={.status.disruptionsAllowed}=1'")
    ledger.catch_up("the guard has permitted a shrink by two")

    sh(f"{UPGRADE} --set extraEnv[0].name=QUIPU_MEMORY,extraEnv[0].value=much")
    until("kubectl logs logs-3 --previous | grep much")
    sh("helm rollback logs")
    settle()
    ledger.catch_up("a rollback has repaired a bad setting")
    ledger.stop_and_audit()


def failures(suite):
    install()
    ledger, cluster = start_load(), suite.cluster
    cluster.on_machine(field("pod logs-1", ".spec.nodeName"), "pkill --signal KILL --exact quipu")
    sh("kubectl wait pod/logs-1 --for 'jsonpath={.status.containerStatuses[0].restartCount}=1' --timeout 2m")
    settle()
    ledger.catch_up("a killed broker has returned")

    machine = field("pod logs-2", ".spec.nodeName")
    follow("With network volumes", MACHINE=machine)
    assert field("pod logs-2", ".spec.nodeName") != machine
    sh(f"kubectl uncordon {machine}")
    ledger.catch_up("a machine is drained")

    uid = field("pod logs-2", ".metadata.uid")
    assert "no corruption" in follow("Run a command on a stopped broker").lower()
    wait_for_new_pod("logs-2", uid)
    refused(f"{UPGRADE} --timeout 5s --set 'offline.args={{-V}}'", "timed out")
    sh(f"kubectl delete pod logs-2-offline && {UPGRADE} --timeout 1m")
    refused("kubectl get pod logs-2-offline", "NotFound")
    settle()
    ledger.catch_up("the files of a stopped broker are verified, once")

    uid = field("pod logs-2", ".metadata.uid")
    follow("Replace a lost volume", page="install.md")
    wait_for_new_pod("logs-2", uid)
    settle()
    assert "1002" in sh("quipu cluster nodes")
    ledger.catch_up("a pod has rejoined with an empty volume")

    machine = field("pod logs-3", ".spec.nodeName")
    cluster.power_off(machine)
    sh("kubectl wait pod/logs-3 --for condition=Ready=false --timeout 3m")
    until(f"! kubectl delete pod logs-1 --dry-run=server --as {CONTROLLER}")
    refused(f"kubectl delete pod logs-1 --dry-run=server --as {CONTROLLER}", "the rollout waits")
    refused("quipu cluster status | tee status.txt", "")
    assert "are rebuilt in" not in Path("status.txt").read_text()
    ledger.catch_up("the guard holds a rollout while a machine is dead")
    follow("A machine is dead", MACHINE=machine)
    cluster.power_on(machine)
    sh(f"kubectl taint node {machine} node.kubernetes.io/out-of-service-")
    ledger.catch_up("the pod of the dead machine runs on another")
    lose_majority(ledger)


def lose_majority(ledger):
    """A recovery may lose what the survivor lacks, so the load pauses until it has everything."""
    ledger.stop_and_audit()
    until("quipu cluster status --wait 1m")
    sh("kubectl delete pvc data-logs-2 data-logs-3 --wait=false && kubectl delete pod logs-2 logs-3")
    status = until("! kubectl exec logs-1 -- /quipu cluster status --timeout 10")
    assert "1002" in status, status
    lost = {"--lost=2,3": "--lost=1002,3"}
    for index in range(2):
        sh(from_manual(GUIDE, "Recover from a lost majority", index, replacing=lost))
    settle()
    until("quipu group reset-offsets billing --topic orders --shift-by 0")
    ledger.start()
    ledger.catch_up("the cluster has recovered from a lost majority")
    ledger.stop_and_audit()


def values(suite):
    suite.use_helm(4)
    create_service_monitors()
    own = {
        "initContainers": [{"name": "version", "image": f"quipu:{suite.tag}", "args": ["-V"], "securityContext": RESTRICTED}],
        "networkPolicy": {"enabled": True},
        "persistence": {"annotations": {"backup": "daily"}},
        "probes": {"readiness": {"periodSeconds": 2}},
        "rolloutGuard": True,
        "clusterReleases": ["logs", "more"],
        "serviceMonitor": {"enabled": True},
    }
    Path("own.json").write_text(json.dumps(own))
    sh("helm install logs deploy/helm/quipu --values own.json --wait=hookOnly")
    settle()
    assert "healthy" in sh("helm test logs --logs")
    assert sh("kubectl logs logs-1 --container version").startswith("quipu")
    assert field("pvc data-logs-1", ".metadata.annotations.backup") == "daily"
    assert field("pod logs-1", ".spec.containers[0].readinessProbe.periodSeconds") == "2"
    sh("kubectl get secret logs-node --output 'jsonpath={.data.ca\\.crt}' | base64 --decode >ca.crt")

    Path("values.yaml").write_text(from_manual(GUIDE, "Topics, users and rights", language="yaml"))
    follow("Topics, users and rights", PASSWORD=PASSWORD)
    assert "jobs" in sh("quipu queue list") and "billing" in sh("quipu quota list")
    ledger = Ledger(**login())
    ledger.catch_up("the values have created the topic, the user and its rights")
    check_http()

    shorter = """--set-json 'apply.topics=[{"name": "orders", "config": {"retention.ms": 1}}]'"""
    refused(f"{UPGRADE} {shorter}", "logs-apply")
    refused(f"{UPGRADE} --set 'apply.users[0].name=ada,apply.users[0].passwordSecret=absent'", "create the Secret absent")
    only_users = ",".join(f"apply.{it}=[]" for it in ("topics", "queues", "acls", "quotas"))
    sh(f"{UPGRADE} --set serviceMonitor.enabled=false --set-json '{only_users}'")
    assert "jobs" in sh("quipu queue list")
    ledger.catch_up("neither a shorter retention nor a removal from the values deletes records")

    assert json.loads(sh("kubectl exec logs-1 -- /quipu debug bundle --out - 2>/dev/null"))
    second_release()
    ledger.catch_up("a second release has come and gone")
    ledger.stop_and_audit()

    sh("""kubectl patch secret billing --patch '{"stringData": {"password": "second-password"}}'""")
    sh(UPGRADE)
    listing = " ".join(f"{name}={value}" for name, value in login().items()) + " $QUIPU topic list --timeout 5"
    refused(listing, "authentication failed")
    login("second-password")
    assert "orders" in sh(listing)
    say("ok: an upgrade has applied a new password")

    sh(f"{UPGRADE} --set stopped=true && kubectl wait --for delete pod/logs-{{1,2,3}} --timeout 2m")
    sh(f"{UPGRADE} --set stopped=false")
    settle()
    sh(UPGRADE)
    settle()
    ledger.audit()
    say("ok: the brokers have stopped and started, and stay up")


RESTRICTED = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}


def create_service_monitors():
    """Defines the kind, as the Prometheus Operator would."""
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    group = "monitoring.coreos.com"
    spec = {
        "group": group,
        "names": {"kind": "ServiceMonitor", "plural": "servicemonitors"},
        "scope": "Namespaced",
        "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
    }
    metadata = {"name": f"servicemonitors.{group}"}
    create({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": metadata, "spec": spec})
    until("kubectl get servicemonitors")


def check_http():
    [endpoint] = json.loads(field("servicemonitor logs", ".spec.endpoints"))
    user, password = (
        sh(f"kubectl get secret {it['name']} --output 'jsonpath={{.data.{it['key']}}}' | base64 --decode")
        for it in (endpoint["basicAuth"]["username"], endpoint["basicAuth"]["password"])
    )
    curl = f"curl --silent --show-error --fail --noproxy '*' --cacert ca.crt --user {user}:{password}"
    name = endpoint["tlsConfig"]["serverName"]
    for number in (1, 2, 3):
        address = field(f"pod logs-{number}", ".status.podIP")
        assert "quipu_" in sh(f"{curl} --resolve {name}:9094:{address} https://{name}:9094/metrics")
    for host in ("logs", "logs.logs", "logs.logs.svc.cluster.local"):
        assert "<html" in sh(f"{curl} https://{host}:9094/")
    say("ok: the login of the ServiceMonitor reads the metrics, and the console has a stable address")


def second_release():
    joining = "clusterReleases={logs,more},join=logs:9093,firstNodeId=101,security.caSecret=logs-ca"
    sh(f"helm install more deploy/helm/quipu --set '{joining},replicas=2'")
    sh("kubectl rollout status statefulset more --timeout 5m")
    refused("helm upgrade more deploy/helm/quipu --reset-then-reuse-values --set replicas=1", "more-before-shrink")
    sh("quipu cluster decommission 102")
    sh("helm upgrade more deploy/helm/quipu --reset-then-reuse-values --set replicas=1")
    sh("kubectl delete pod more-102 --ignore-not-found")
    sh("quipu cluster decommission 101 && helm uninstall more")
    settle()


def prepare(suite):
    """Makes the guide's `quipu` and its path of the chart work."""
    command = suite.scratch / "bin/quipu"
    command.write_text(QUIPU_IN_POD)
    command.chmod(0o755)
    if os.environ.get("CHART"):
        sh("rm -r deploy/helm/quipu && cp -r $CHART deploy/helm/quipu")


def describe():
    """Returns what explains most failures."""
    return sh("""
        kubectl get pods,pvc,pdb --output wide || true
        kubectl get events --sort-by .lastTimestamp | tail -n 20 || true
        for pod in $(kubectl get pods --output name); do
            echo "== $pod"; kubectl logs $pod --all-containers --tail 12 2>&1 | cut -c -400 || true
        done
    """)


PARTS = {it.__name__: it for it in (upgrade, resize, failures, values)}
