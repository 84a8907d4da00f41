# Tests the Helm chart: renders it with several configurations and validates the result with the
# schemas of Kubernetes.

source tests/deploy/chart_bucket.sh
source tests/deploy/chart_certificates.sh
source tests/deploy/chart_options.sh
source tests/deploy/chart_placement.sh
source tests/deploy/chart_upgrades.sh
source tests/deploy/chart_upkeep.sh
source tests/deploy/chart_values.sh

chart=deploy/helm/quipu
KUBERNETES=1.30

try_chart() {
  need_conda helm kubernetes-helm=3.19.0
  install_validator
  check "the chart passes helm lint" quietly helm lint --strict --kube-version "$KUBERNETES" "$chart"
  check "three brokers are rendered" render three
  check "five brokers are rendered" render five --set replicas=5 --set antiAffinity=preferred --set rack=r1
  check "an insecure release that joins is rendered" render more --set firstNodeId=6 --set replicas=2 \
    --set join=three-1.three-nodes:9093 --set security.insecure=true
  check "a release with cert-manager is rendered" render managed --set security.issuerRef.name=quipu
  check "joining with a new CA is refused" refuses_with security.caSecret template x --set join=three:9093
  check "fewer brokers than voters are refused" refuses_with "must be at least voters" template x --set replicas=2
  check "the ids of rejoined nodes are refused" refuses_with "lower firstNodeId" template x --set firstNodeId=998
  check "two voters are refused" refuses_with voters template x --set voters=2
  check "a ServiceMonitor is rendered" render monitored --set serviceMonitor.enabled=true --set serviceMonitor.credentialsSecret=scraper
  check "it expects the name in the brokers' certificate" file_contains "serverName: monitored" "$scratch/monitored.yaml"
  check "without credentials, the chart creates them" render own --set serviceMonitor.enabled=true
  check "and uses them" file_contains 'password: {name: "own-metrics", key: password}' "$scratch/own.yaml"
  check_rendered
  check_schemas
  check_options
  check_values
  check_placement
  check_bucket
  check_certificates
  check_upgrades
  check_upkeep
}

# The package kubernetes-validate contains the schemas of Kubernetes. It also brings PyYAML.
install_validator() {
  validator=$tools_cache/kubernetes-validate
  python=$validator/bin/python
  [ -x "$python" ] || python3 -m venv "$validator"
  "$python" -m pip install -q --disable-pip-version-check kubernetes-validate==1.37.0
}

template() { helm template "$1" "$chart" --namespace logs --kube-version "$KUBERNETES" "${@:2}"; }
render() { template "$@" >"$scratch/$1.yaml" 2>"$log" || { cat "$log"; return 1; }; }

check_rendered() {
  local nodes=three-nodes.logs.svc.cluster.local:9093
  check "the three brokers are the voters" variable_is three QUIPU_VOTERS \
    "1@three-1.$nodes,2@three-2.$nodes,3@three-3.$nodes"
  check "pod names are advertised to Kafka clients" file_contains 'value: $(POD_NAME).three-nodes.logs.svc.cluster.local:9092' "$scratch/three.yaml"
  check "the node id is the pod index" file_contains "metadata.labels['apps.kubernetes.io/pod-index']" "$scratch/three.yaml"
  check "pods are numbered from 1" file_contains "start: 1" "$scratch/three.yaml"
  check "a second release starts at a higher id" file_contains "start: 6" "$scratch/more.yaml"
  check "and has no voters" refuses grep -q QUIPU_VOTERS "$scratch/more.yaml"
  check "all probes use HTTPS" output_is 3 grep -c "scheme: HTTPS" "$scratch/three.yaml"
  check "an insecure release says so" file_contains QUIPU_INSECURE "$scratch/more.yaml"
  check "and has no certificates" refuses grep -qE "certs|Secret|HTTPS" "$scratch/more.yaml"
  check "with cert-manager, the chart creates no keys" refuses grep -q "kind: Secret" "$scratch/managed.yaml"
}

check_schemas() {
  local name
  for name in three five more; do
    check "the manifests of \"$name\" are valid for Kubernetes $KUBERNETES" quietly validate "$name"
  done
  sed 's/podManagementPolicy/podManagmentPolicy/' "$scratch/three.yaml" >"$scratch/misspelt.yaml"
  check "a misspelt field is detected" refuses_with podManagmentPolicy validate misspelt
  sed 's/containerPort: 9093/containerPort: grpc/' "$scratch/three.yaml" >"$scratch/mistyped.yaml"
  check "a value of a wrong type is detected" refuses_with containerPort validate mistyped
}

# The validator only warns about a manifest for which it has no schema.
validate() {
  local report status=0
  report=$("$validator/bin/kubernetes-validate" --strict -k "$KUBERNETES" "$scratch/$1.yaml" 2>&1) || status=$?
  echo "$report"
  [ "$status" -eq 0 ] && [[ $report == *passed* && $report != *WARN* ]]
}
