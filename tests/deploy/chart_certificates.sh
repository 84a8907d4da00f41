# Tests the certificates that the chart generates, with a real broker. chart.sh renders "three".

# Several parts source this file, and the list must keep the processes of the earlier ones.
chart_pids+=()

check_certificates() {
  local api=$(free_port) broker=127.0.0.1:$(free_port)
  local installed=(--dry-run=server --kubeconfig /dev/null --kube-apiserver "http://127.0.0.1:$api")
  on_exit+=(stop_chart_processes)
  "$python" tests/deploy/volumes.py serve "$scratch/three.yaml" "$api" 2>"$scratch/api.log" &
  chart_pids+=($!)
  check "an upgrade to five brokers is rendered" within 30 render_upgrade --set replicas=5
  check "and keeps the CA" output_is "$(volumes read three three-ca tls.key)" volumes read upgraded three-ca tls.key
  check "a release that joins is rendered with that CA" render joining "${installed[@]}" \
    --set join=three:9093 --set security.caSecret=three-ca
  check "a second CA issues and revokes the certificates of users" quietly create_users_ca
  check "a revocation list and a CA bundle are rendered" render_upgrade \
    --set-file "security.crl=$scratch/users-ca/crl.pem" --set-file "security.caBundle=$scratch/users-ca/ca.crt"
  start_pod
  check "a broker accepts the test pod from before the upgrade" test_pod_is_admin three
  check "and that of the second release" test_pod_is_admin joining
  check "and the administrator" quietly "$QUIPU" user list --broker "$broker" --certs-dir "$scratch/users-ca/users/admin"
  check "but not the revoked certificate" refuses_with CertificateRevoked "$QUIPU" topic list --broker "$broker" --certs-dir "$scratch/users-ca/users/eve"
}

volumes() { "$python" tests/deploy/volumes.py "$1" "$scratch/$2.yaml" "${@:3}"; }
render_upgrade() { template three "${installed[@]}" "$@" >"$scratch/upgraded.yaml"; }
stop_chart_processes() { kill "${chart_pids[@]}" && wait "${chart_pids[@]}" || true; } 2>/dev/null

create_users_ca() {
  local ca=$scratch/users-ca
  "$QUIPU" cert init "$ca" && volumes read three three-node ca.crt >>"$ca/ca.crt" &&
    "$QUIPU" cert user "$ca" admin && "$QUIPU" cert user "$ca" eve && "$QUIPU" cert revoke "$ca" "$ca/users/eve/client.crt"
}

# Runs pod 5 as a single node. It starts only if its certificate covers the name for Kafka clients.
start_pod() {
  local variables
  mapfile -t variables < <(volumes mount upgraded StatefulSet "$scratch/pod-certs" |
    sed -e '/^QUIPU_\(VOTERS\|JOIN\)=/d' -e 's/$(POD_NAME)/three-5/')
  env "${variables[@]}" "$QUIPU" server --node-id 5 --data-dir "$scratch/pod" --advertised-grpc "$broker" \
    --grpc-listen "$broker" --kafka-listen 127.0.0.1:0 --http-listen 127.0.0.1:0 >"$scratch/pod.log" 2>&1 </dev/null &
  chart_pids+=($!)
}

test_pod_is_admin() { within 60 env "$(volumes mount "$1" "Pod/$1-status" "$scratch/$1-certs")" "$QUIPU" user list --broker "$broker"; }
