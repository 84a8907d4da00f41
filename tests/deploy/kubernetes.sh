# shellcheck shell=bash disable=SC2154,SC2034 # The parts of tests/deploy/run share variables.
# Installs the chart on a real API server and controller manager. There is no kubelet: the script
# sets the status of the pods. No pod has a machine, so a deleted one is gone at once.

source tests/deploy/chart.sh
source tests/deploy/control_plane.sh

try_kubernetes() {
  start_control_plane
  quietly kubectl create namespace logs
  quietly kubectl label namespace logs pod-security.kubernetes.io/enforce=restricted
  # The second round also shows that an uninstallation leaves nothing that breaks the next release.
  local version
  for version in 3.19.0 4.2.0; do
    need_conda helm "kubernetes-helm=$version"
    check "Helm $version installs a long version with build metadata, and a repeated variable" \
      with_version "1.0.0-rc.1+$(printf 'a.%.0s' {1..30})z" release install logs --set image.tag=20261231 \
      --set 'extraEnv[0].name=QUIPU_LOG_FORMAT,extraEnv[0].value=text,rolloutGuard=true,clusterReleases={logs,more}'
    check "its pods are admitted" become ready logs-{1,2,3}
    check_rollout
    check_guard
    check "it is uninstalled" quietly helm uninstall logs
    check "with its pods" within 60 tags_are ""
  done
}

check_rollout() {
  check "an upgrade reuses a tag of digits" upgrade
  check "and restarts the last pod" within 60 is_pending logs-3
  check "with that tag" tags_are "20261231 20261231 20261231"
  check "which becomes ready" become ready logs-3
  check "the next pod restarts" within 60 is_pending logs-2
  check "the first fails meanwhile" become crashed logs-1
  check "and an upgrade is to repair it" upgrade --set image.tag=next
  check "the rollout waits for both" within 60 is_held logs-3
  check "the operator deletes their pods" quietly kubectl delete pod logs-{1,2} --wait=false
  check "which return with the new version" within 60 tags_are "next next 20261231"
  check "once they are ready" become ready logs-{1,2}
  check "the rollout continues" within 120 tags_are "next next next"
  check "and ends" become ready logs-3
}

check_guard() {
  check "a pod of a healthy cluster may stop" within 60 may_stop logs-3
  check "a second release is installed" release install more \
    --set 'clusterReleases={logs,more},join=logs:9093,firstNodeId=101,replicas=1,security.caSecret=logs-ca'
  check "while its pod catches up" become running more-101
  check "no pod of the first may stop" within 60 must_stay logs-3
  check "but that pod may" quietly may_stop more-101
  check "if another one catches up too" become running logs-1
  check "both must stay" within 60 must_stay more-101
  check "unless it has crashed" become crashed logs-1
  check "which costs no replica" quietly may_stop logs-1
  check "the guard can be turned off" upgrade --set rolloutGuard=false
  check "and then holds no pod" within 60 may_stop logs-3
  check "it is turned on again" upgrade --set rolloutGuard=true
  check "the second release is uninstalled" quietly helm uninstall more
}

release() { quietly helm "$1" "$2" "$chart" "${@:3}"; }
# No kubelet would run the pod of the hook, which chart_upgrades.sh tests.
upgrade() { release upgrade logs --reset-then-reuse-values --no-hooks "$@"; }

# become STATE POD...: reports pods as ready, running or crashed, and waits for their budget.
become() {
  local pod ready=False state='{"running": {}}'
  [ "$1" != ready ] || ready=True
  [ "$1" != crashed ] || state='{"waiting": {"reason": "CrashLoopBackOff"}}'
  for pod in "${@:2}"; do
    within 60 kubectl patch pod "$pod" --subresource status --type merge --patch "{\"status\": {
      \"phase\": \"Running\", \"containerStatuses\": [{\"name\": \"quipu\", \"state\": $state}],
      \"conditions\": [{\"type\": \"Ready\", \"status\": \"$ready\", \"lastTransitionTime\": \"$(date -u +%FT%TZ)\"}]}}" || return
  done
  within 60 budget_is_current
}

field_of() { kubectl get "${@:2}" --output "jsonpath={$1}"; }
budget_is_current() { [ "$(field_of .status.currentHealthy pdb logs)" = "$(field_of '..conditions[*].status' pods | grep -o True | wc -l)" ]; }
tags_are() { [ "$(field_of '.items[*].spec.containers[0].image' pods | sed 's/quipu://g')" = "$1" ]; }
is_pending() { [ "$(field_of .status.phase pod "$1")" = Pending ]; }
may_stop() { kubectl delete pod "$1" --dry-run=server --as system:serviceaccount:kube-system:statefulset-controller; }
must_stay() { [[ $(may_stop "$1" 2>&1) == *"the rollout waits"* ]]; }

is_held() {
  local events
  events=$(field_of '.items[*].message' events --field-selector "involvedObject.uid=$(field_of .metadata.uid statefulset logs)")
  [[ $events == *"\"$1\" is forbidden"*"the rollout waits"* ]]
}
