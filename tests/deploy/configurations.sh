# Runs the example configurations as a cluster of real processes. Only the addresses and directories
# are replaced. Also follows the procedures for certificates in docs/operations/certificates.md.

node_pids=()

try_configurations() {
  local node voters seeds
  local certs=$scratch/certs
  local -x QUIPU_CERTS_DIR=$certs/users/admin
  on_exit+=(stop_nodes)
  check "one command creates the certificates" create_certificates "$certs"
  install_certificates "$certs"
  for node in 1 2 3 4; do ports[node]=$(free_port); web[node]=$(free_port); done
  voters=1@127.0.0.1:${ports[1]},2@127.0.0.1:${ports[2]},3@127.0.0.1:${ports[3]}
  seeds=127.0.0.1:${ports[1]},127.0.0.1:${ports[2]}
  export QUIPU_BROKER=$seeds
  for node in 1 2 3; do start_node "$node" --voters "$voters"; done
  for node in 1 2 3; do check "node $node is ready" within 30 node_ready "$node"; done
  start_node 4 --join "$seeds"
  check "node 4 joins" within 30 node_ready 4
  check "the cluster of four is healthy" within 30 "$QUIPU" cluster status
  check "the metrics need credentials" refuses_with 401 https_get 1 /metrics
  check "the commands in prometheus.yaml create its user" quietly create_prometheus_user
  check "a queue is created" quietly "$QUIPU" queue create jobs
  check "the alert rules use only existing metrics" within 30 rules_name_metrics
  check "the single-node example is valid" single_example
  check "the compose file creates its certificates only once" quietly compose_certificates
  check "a node's certificate can replace a lost administrator" quietly "$QUIPU" user create admin --certs-dir "$scratch/certs-1"
  replace_ca
  for node in 4 3 2 1; do check "node $node exits with status 0" stop_node "$node"; done
}

start_node() {
  local node=$1
  "$QUIPU" server --config "deploy/cluster/node-$node.toml" "${@:2}" --data-dir "$scratch/node-$node" --certs-dir "$scratch/certs-$node" \
    --kafka-listen 127.0.0.1:0 --grpc-listen "127.0.0.1:${ports[node]}" --http-listen "127.0.0.1:${web[node]}" \
    --advertised-grpc "127.0.0.1:${ports[node]}" >>"$scratch/node-$node.log" 2>&1 </dev/null &
  node_pids[node]=$!
}

# https_get NODE PATH [USER:PASSWORD]: trusts only the CA in $certs.
https_get() {
  python3 - "$certs/ca.crt" "${web[$1]}" "${@:2}" <<'PYTHON'
import base64, http.client, ssl, sys

ca, port, path, *login = sys.argv[1:]
connection = http.client.HTTPSConnection("127.0.0.1", int(port), timeout=30, context=ssl.create_default_context(cafile=ca))
connection.request("GET", path, headers={"Authorization": b"Basic " + base64.b64encode(it.encode()) for it in login})
response = connection.getresponse()
print(response.read().decode())
sys.exit(0 if response.status == 200 else f"status {response.status}")
PYTHON
}

node_ready() { https_get "$1" /readyz; }
create_certificates() { quietly "$QUIPU" cert init "$1" --node=broker-{1,2,3,4}.example.com; }

# install_certificates CA_DIR [CA_FILE...]: gives each node its files, and reloads running nodes.
# The nodes also trust the CAs in the files.
install_certificates() {
  local node
  for node in 1 2 3 4; do
    install -D -m 600 -t "$scratch/certs-$node" "$1/nodes/broker-$node.example.com"/node.*
    cat "$1/ca.crt" "${@:2}" >"$scratch/certs-$node/ca.crt"
  done
  [ ${#node_pids[@]} -eq 0 ] || kill -HUP "${node_pids[@]}"
}

replace_ca() {
  local old=$certs certs=$scratch/new-certs
  check "a certificate is revoked" quietly revoke_user "$old"
  check "a second CA is created" create_certificates "$certs"
  install_certificates "$old" "$certs/ca.crt"
  check "the nodes trust it" within 60 status_as "$certs" "$old"
  install_certificates "$certs" "$old/ca.crt"
  check "the nodes use it and still accept old clients" within 60 status_as "$old" "$certs"
  install_certificates "$certs"
  check "the old CA is no longer trusted" within 60 refuses status_as "$old" "$certs"
  check "and the cluster is healthy" within 60 status_as "$certs" "$certs"
}

revoke_user() {
  "$QUIPU" cert user "$1" eve && "$QUIPU" cert revoke "$1" "$1/users/eve/client.crt" &&
    tee "$scratch"/certs-{1,2,3,4}/crl.pem <"$1/crl.pem"
}

# status_as CA_DIR TRUSTED_CA_DIR: checks the cluster as the administrator of the first CA.
status_as() { "$QUIPU" cluster status --certs-dir "$1/users/admin" --tls-ca "$2/ca.crt"; }

create_prometheus_user() (
  cd "$scratch" && umask 077 && echo scraping-password >quipu.password
  sed -n 's/^#   quipu //p' "$repository/deploy/prometheus.yaml" | xargs -L 1 "$QUIPU"
)

compose_certificates() {
  local command dir=$scratch/compose first
  read -ra command < <(sed -n 's/^ *command: //p' deploy/compose.yaml)
  command=("$QUIPU" "${command[@]/#\/certs/$dir}")
  mkdir -p "$dir/nodes/localhost"
  "${command[@]}" && first=$(cat "$dir/ca.key" "$dir/nodes/localhost/node.crt") &&
    "${command[@]}" && [ "$(cat "$dir/ca.key" "$dir/nodes/localhost/node.crt")" = "$first" ]
}

stop_node() {
  local status=0
  kill -TERM "${node_pids[$1]}"
  wait "${node_pids[$1]}" || status=$?
  unset "node_pids[$1]"
  return "$status"
}

rules_name_metrics() {
  local node name
  for node in 1 2 3; do
    https_get "$node" /metrics prometheus:scraping-password || return 1
  done >"$scratch/metrics"
  for name in $(grep expr: deploy/prometheus-rules.yaml | grep -o 'quipu_[a-z_]*' | sort -u); do
    # This cluster has no lists. tests/redis checks their samples.
    if [[ $name == quipu_redis_list_* ]]; then name="# TYPE $name"; fi
    # All of its groups are measured. The end-to-end test of monitoring checks this sample.
    if [[ $name == quipu_queue_unmeasured_partitions ]]; then name="# TYPE $name"; fi
    # It has no mirror either. The end-to-end test of mirrors checks these names.
    if [[ $name == quipu_mirror_* ]]; then continue; fi
    grep -qE "^$name[ {]" "$scratch/metrics" || { echo "no metric is named $name"; return 1; }
  done
}

stop_nodes() {
  local pid
  for pid in "${node_pids[@]}"; do kill -9 "$pid" 2>/dev/null || true; done
}

single_example() {
  ports[5]=$(free_port) web[5]=$(free_port)
  "$QUIPU" server --config deploy/quipu.toml --certs-dir "$scratch/certs-1" --data-dir "$scratch/single" --grpc-listen "127.0.0.1:${ports[5]}" \
    --kafka-listen 127.0.0.1:0 --http-listen "127.0.0.1:${web[5]}" >>"$scratch/single.log" 2>&1 </dev/null &
  node_pids[5]=$!
  within 10 node_ready 5 && stop_node 5
}
