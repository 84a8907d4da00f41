# shellcheck shell=bash disable=SC2154,SC2034 # The parts of tests/deploy/run share variables.
# Tests racks, probes and disruption budgets. chart.sh renders "three" and "five".

check_placement() {
  check_racks
  check_budgets
  check_addresses
  local probe
  for probe in startupProbe livenessProbe; do
    check "the $probe lets a pod catch up" pod_field_is /healthz three containers quipu "$probe" httpGet path
  done
  check "and the other brokers reach it meanwhile" field_is true three Service/three-nodes spec publishNotReadyAddresses
}

check_racks() {
  check "the rack of a pod is its zone" pod_field_is "metadata.labels['topology.kubernetes.io/zone']" \
    three containers quipu env QUIPU_RACK valueFrom fieldRef fieldPath
  check "a broker registers that zone" registers_rack zone-a
  check "and restarts without a rack if the label is missing" registers_rack ""
  check "a fixed rack stays" variable_is five QUIPU_RACK r1
  check "and replaces the zone" ignores_zone rack=r1
  check "so does a rack in extraEnv" ignores_zone 'extraEnv[0].name=QUIPU_RACK,extraEnv[0].value=r2'
  check "and a configuration file" ignores_zone 'extraEnv[0].name=QUIPU_CONFIG,extraEnv[0].value=/quipu.toml'
  check "the zone can be turned off" ignores_zone rackFromZone=false
}

ignores_zone() { render x --set "$1" && refuses grep -q 'fieldPath: .*zone' "$scratch/x.yaml"; }
has_rack() { "$QUIPU" cluster nodes --json | grep -E "\"rack\": ?\"$1\""; }

registers_rack() (
  trap '[ -z "$broker_pid" ] || kill_broker' EXIT
  QUIPU_RACK=$1 start_broker "$scratch/zoned" && within 30 has_rack "$1" &&
    quietly "$QUIPU" cluster status --wait 30s && stop_broker
)

check_addresses() {
  local domain=logs.svc.cluster.local:9093
  check "a sole voter with other releases is rendered" render x --set 'voters=1,clusterReleases={x,b},peers={c:1}'
  check "it asks its later pods, the releases and the peers for a cluster" variable_is x QUIPU_JOIN \
    "x-1.x-nodes.$domain,x-2.x-nodes.$domain,x-3.x-nodes.$domain,x.$domain,b.$domain,c:1"
  check "a release that joins asks its own pods too" variable_is second QUIPU_JOIN "first:9093,second.$domain,first.$domain"
}

check_budgets() {
  local shared=(--set 'clusterReleases={first,second}' --set security.insecure=true)
  local releases=(matchExpressions 0 values) both='["first", "second"]'
  check "a release has its own budget" field_is three three PodDisruptionBudget spec selector matchLabels app.kubernetes.io/instance
  check "the first of two releases is rendered" render first "${shared[@]}"
  check "and is valid" quietly validate first
  check "its budget covers both" field_is "$both" first PodDisruptionBudget spec selector "${releases[@]}"
  check "the second is rendered" render second "${shared[@]}" --set join=first:9093,firstNodeId=4
  check "without a budget" refuses grep -q PodDisruptionBudget "$scratch/second.yaml"
  check "its pods avoid the machines of both" pod_field_is "$both" second \
    affinity podAntiAffinity requiredDuringSchedulingIgnoredDuringExecution 0 labelSelector "${releases[@]}"
  check "and spread over the zones with them" pod_field_is "$both" second topologySpreadConstraints 0 labelSelector "${releases[@]}"
  refused "a list without the release" "clusterReleases lacks x" 'clusterReleases={first,second}'
}
