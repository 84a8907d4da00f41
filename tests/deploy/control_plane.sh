# shellcheck shell=bash disable=SC2154,SC2034 # The parts of tests/deploy/run share variables.
# Runs etcd, an API server and a controller manager on loopback.

control_plane_pids=()

# Points kubectl and Helm at the namespace `logs` of a new control plane.
start_control_plane() {
  local directory=$scratch/kubernetes etcd peer port token
  need_conda etcd etcd=3.4.16
  need_conda kube-apiserver kubernetes-server=1.34.3
  need_conda kube-controller-manager kubernetes-server=1.34.3
  need_conda kubectl kubernetes-client=1.34.3
  on_exit+=(stop_control_plane)
  etcd=http://127.0.0.1:$(free_port) peer=http://127.0.0.1:$(free_port) port=$(free_port) token=$(openssl rand -hex 16)
  mkdir "$directory"
  quietly openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=kubernetes -addext subjectAltName=IP:127.0.0.1 \
    -keyout "$directory/key" -out "$directory/crt"
  echo "$token,admin,admin,system:masters" >"$directory/tokens"
  unset "${!HELM_KUBE@}" HELM_NAMESPACE
  export KUBECONFIG=$directory/config KUBECACHEDIR=$directory/cache
  cat >"$KUBECONFIG" <<END
apiVersion: v1
kind: Config
clusters: [{name: test, cluster: {server: "https://127.0.0.1:$port", certificate-authority: "$directory/crt"}}]
users: [{name: admin, user: {token: "$token"}}]
contexts: [{name: test, context: {cluster: test, user: admin, namespace: logs}}]
current-context: test
END
  start_component etcd --data-dir "$directory/etcd" --{listen,advertise}-client-urls="$etcd" \
    --{listen,initial-advertise}-peer-urls="$peer" --initial-cluster "default=$peer"
  start_component kube-apiserver --etcd-servers "$etcd" --{bind,advertise}-address=127.0.0.1 --secure-port "$port" \
    --tls-cert-file "$directory/crt" --{tls-private,service-account,service-account-signing}-key-file="$directory/key" \
    --service-account-issuer "https://127.0.0.1:$port" --token-auth-file "$directory/tokens" --authorization-mode RBAC \
    --endpoint-reconciler-type none --service-cluster-ip-range 10.0.0.0/24
  within 180 kubectl get --raw /readyz || die "the API server did not start: $(tail -n 5 "$scratch/kube-apiserver.log")"
  start_component kube-controller-manager --kubeconfig "$KUBECONFIG" --secure-port 0 --leader-elect=false \
    --use-service-account-credentials --controllers statefulset,disruption,garbagecollector,serviceaccount
}

start_component() {
  "$@" >"$scratch/$1.log" 2>&1 </dev/null &
  control_plane_pids+=($!)
}

stop_control_plane() {
  kill -KILL "${control_plane_pids[@]}" || true
  wait "${control_plane_pids[@]}" || true
} 2>/dev/null
