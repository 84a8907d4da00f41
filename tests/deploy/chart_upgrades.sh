# shellcheck shell=bash disable=SC2154,SC2034 # The parts of tests/deploy/run share variables.
# Tests the hook before an upgrade. It is rendered with the new values, and runs with the Secrets
# and against a broker of the installed release.

check_upgrades() {
  local api_port broker release_pids=() hook=Pod/live-before-upgrade
  local migrating=security.tls=optional,security.authorize=log
  check "an installation, as Argo CD renders it, has no hook before it" refuses grep -q 'helm.sh/hook: pre-upgrade' "$scratch/managed.yaml"
  check "an upgrade is rendered without Kubernetes" render live --is-upgrade \
    --set 'nodeSelector.pool=brokers,tolerations[0].key=dedicated,hookResources=null'
  check "and is valid" quietly validate live
  local staying=(live-{1,2,3}.live-nodes.logs.svc.cluster.local:9093)
  local arguments="[\"cluster\", \"status\", \"--broker\", \"${staying[0]},${staying[1]},${staying[2]}\", \"--wait\", \"2m\"]"
  check "it waits for a healthy cluster" field_is "$arguments" live "$hook" spec containers status args
  check "whose bucket may fail" field_is true live "$hook" spec containers status env QUIPU_IGNORE_BUCKET value
  check "in a hook before it" field_is pre-upgrade live "$hook" metadata annotations helm.sh/hook
  check "on the brokers' machines" field_is brokers live "$hook" spec nodeSelector pool
  check "whose taints it tolerates" field_is dedicated live "$hook" spec tolerations 0 key
  check "with resources" field_is 64Mi live "$hook" spec containers status resources requests memory
  check "and certificates" field_is live-node live "$hook" spec volumes certs projected sources 0 secret name

  local leaving=live-4.live-nodes.logs.svc.cluster.local
  check "a shrink asks for the members on later pods" field_is "$leaving" live Pod/live-before-shrink spec containers status env QUIPU_NONE_FROM_POD value
  check "and so does a rollback" field_is "$leaving" live Pod/live-before-rollback spec containers status env QUIPU_NONE_FROM_POD value
  check "also one to the installation" file_contains 'helm.sh/hook: pre-rollback' "$scratch/managed.yaml"

  check "an insecure release runs" install_release --set security.insecure=true
  check "the hook lets it get certificates" hook_passes --set "$migrating"
  check "also in one step, from cert-manager" hook_passes --set security.issuerRef.name=quipu
  check "a release with optional TLS runs" install_release --set "$migrating"
  check "the hook lets it require TLS" hook_passes
  check "a secure release runs" install_release
  check "the hook lets it get a new image" hook_passes --set image.tag=next
  check "or return to optional TLS" hook_passes --set "$migrating"
  volumes read live live-node ca.crt >"$scratch/bundle.crt"
  local bundle=(--set-file "security.caBundle=$scratch/bundle.crt")
  check "or get its first CA bundle" hook_passes "${bundle[@]}"
  check "more brokers need no healthy cluster" has_no_hook --set replicas=4
  check "nor does a revocation list" has_no_hook --set security.crl=list
  check "a release with a CA bundle runs" upgrade_release "${bundle[@]}" --set replicas=4
  check "the hook lets it drop the bundle" hook_passes --set replicas=4
  check "the hook runs before a broker is removed" hook_passes "${bundle[@]}"
  stop_release
}

stop_release() {
  [ "${#release_pids[@]}" -gt 0 ] || return 0
  kill "${release_pids[@]}" || true
  wait "${release_pids[@]}" || true
  release_pids=()
} 2>/dev/null

install_release() { render live "$@" && start_release; }
upgrade_release() { render_next --no-hooks "$@" && mv "$scratch/next.yaml" "$scratch/live.yaml" && start_release; }

# Serves live.yaml to Helm, and runs one broker with its security settings.
start_release() {
  local directory variables
  stop_release
  directory=$(mktemp -d "$scratch/release.XXXXXX") api_port=$(free_port) broker=127.0.0.1:$(free_port)
  "$python" tests/deploy/volumes.py serve "$scratch/live.yaml" "$api_port" 2>"$directory/api.log" &
  release_pids+=($!)
  mapfile -t variables < <(volumes mount live StatefulSet "$directory/certs" | grep -E '^QUIPU_(CERTS_DIR|NODE_PRINCIPALS|TLS|AUTHORIZE)=')
  env "${variables[@]}" "$QUIPU" server --node-id 1 --data-dir "$directory/data" --grpc-listen "$broker" \
    --{kafka,http}-listen=127.0.0.1:0 >"$directory/broker.log" 2>&1 </dev/null &
  release_pids+=($!)
  within 30 render_next && within 60 env "${variables[@]}" "$QUIPU" cluster status --broker "$broker"
}

render_next() {
  template live --is-upgrade --dry-run=server --kubeconfig /dev/null \
    --kube-apiserver "http://127.0.0.1:$api_port" "$@" >"$scratch/next.yaml"
}

has_no_hook() { render_next "$@" && refuses grep -q 'helm.sh/hook: pre-upgrade' "$scratch/next.yaml"; }

hook_passes() {
  local variables
  render_next --show-only templates/before-upgrade.yaml "$@" || return
  cat "$scratch/live.yaml" "$scratch/next.yaml" >"$scratch/during.yaml"
  rm -rf "$scratch/hook-certs"
  volumes mount during "$hook" "$scratch/hook-certs" >"$scratch/hook.env" || return
  mapfile -t variables <"$scratch/hook.env"
  quietly env "${variables[@]}" "$QUIPU" cluster status --broker "$broker" --wait 20s
}
