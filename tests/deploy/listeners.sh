# shellcheck shell=bash disable=SC2154,SC2034 # The parts of tests/deploy/run share variables.
# Runs single brokers with the listeners of the Helm chart and of the compose file. Their addresses
# are replaced by free ports on loopback, and their directories by temporary ones.

# shellcheck source=/dev/null
source tests/deploy/chart.sh

try_listeners() {
  local inside_port kafka_outside grpc_outside
  inside_port=$(free_port) kafka_outside=$(free_port) grpc_outside=$(free_port)
  need_conda helm kubernetes-helm=3.19.0
  install_validator
  check "each container publishes the ports that it advertises" compose_ports_match
  check "the certificates are created" quietly "$QUIPU" cert init "$scratch/host" --node localhost,broker-1
  try_compose_listeners
  try_chart_listeners
}

try_compose_listeners() {
  local variables
  mapfile -t variables < <(compose_variables | on_loopback)
  serve_outside compose "${variables[@]}" "QUIPU_CERTS_DIR=$scratch/host/nodes/localhost" "$QUIPU" server --data-dir "$scratch/container"
  check "a container serves gRPC clients on the host" round_trip --certs-dir "$scratch/host/users/admin"
  check "and Kafka clients" quietly kafka_handshake
  check "it exits with status 0" stop_broker
}

# The certificate for localhost is the external one. Its CA is not that of the chart.
try_chart_listeners() {
  local pod=$scratch/outside variables arguments
  check "a pod with external listeners and three volumes is rendered" render outside --set replicas=1,voters=1 \
    --set external.kafka.enabled=true,external.kafka.port=19092,external.kafka.protocol=SASL_SSL \
    --set external.grpc.enabled=true,external.grpc.port=19093,external.grpc.protocol=SSL \
    --set external.hostPattern=127.0.0.1,external.tlsSecret=public,persistence.wal.enabled=true \
    --set 'persistence.extraData[0].name=data-b,persistence.extraData[0].size=1Gi'
  install -D -m 440 "$scratch/host/nodes/localhost/node.crt" "$pod/etc/quipu/external-certs/tls.crt"
  install -D -m 440 "$scratch/host/nodes/localhost/node.key" "$pod/etc/quipu/external-certs/tls.key"
  mkdir "$pod/etc/quipu/listeners"
  listeners_of outside 1 | on_loopback | sed "s|:/etc/|:$pod/etc/|g" >"$pod/etc/quipu/listeners/outside-1.toml"
  mapfile -t variables < <(volumes mount outside StatefulSet "$pod/certs" |
    sed -e '/^QUIPU_\(VOTERS\|JOIN\)=/d' -e 's/.(POD_NAME)/outside-1/' -e "s|=/etc/quipu/listeners|=$pod/etc/quipu/listeners|")
  mapfile -t arguments < <(volumes get outside StatefulSet spec template spec containers quipu args |
    grep -o '"[^"]*"' | sed -e 's/"//g' -e "s|=/|=$pod/|")
  serve_outside pod "${variables[@]}" "$QUIPU" "${arguments[@]}"
  check "it serves gRPC clients with the external certificate" round_trip --certs-dir "$pod/certs" --tls-ca "$scratch/host/ca.crt"
  check "and Kafka clients" quietly kafka_handshake
  check "its internal port has the brokers' certificate" quietly "$QUIPU" topic list --broker "127.0.0.1:$inside_port" --certs-dir "$pod/certs"
  check "it uses the second data volume" test -e "$pod/mnt/quipu/data-b/data/FORMAT"
  check "and the volume of the log" test -L "$pod/var/lib/quipu/data/wal"
  check "it exits with status 0" stop_broker
}

on_loopback() {
  sed -E -e "s|://[^:,]+:9092|://127.0.0.1:$(free_port)|g" -e "s|://[^:,]+:9093|://127.0.0.1:$inside_port|g" \
    -e "s|://[^:,]+:19092|://127.0.0.1:$kafka_outside|g" -e "s|://[^:,]+:19093|://127.0.0.1:$grpc_outside|g"
}

# serve_outside NAME VARIABLE... COMMAND...
serve_outside() {
  env "${@:2}" --node-id 1 --http-listen 127.0.0.1:0 >"$scratch/$1-listeners.log" 2>&1 </dev/null &
  broker_pid=$!
}

# round_trip OPTIONS...: produces and consumes a record through the external gRPC listener.
round_trip() {
  local options=(--broker "127.0.0.1:$grpc_outside" "$@")
  within 30 "$QUIPU" topic create outside "${options[@]}" &&
    quietly "$QUIPU" produce outside "${options[@]}" <<<record &&
    output_is record "$QUIPU" consume outside --format raw "${options[@]}"
}

kafka_handshake() {
  python3 - "$scratch/host/ca.crt" "$kafka_outside" <<'PYTHON'
import socket, ssl, sys

connection = socket.create_connection(("127.0.0.1", int(sys.argv[2])), timeout=30)
ssl.create_default_context(cafile=sys.argv[1]).wrap_socket(connection, server_hostname="127.0.0.1").close()
PYTHON
}

compose_variables() {
  "$python" - <<'PYTHON'
import yaml

for name, value in yaml.safe_load(open("deploy/compose.yaml"))["services"]["broker-1"]["environment"].items():
    if name != "QUIPU_VOTERS":
        print(f"{name}={value}")
PYTHON
}

compose_ports_match() {
  "$python" - <<'PYTHON'
import yaml

services = yaml.safe_load(open("deploy/compose.yaml"))["services"]
hosts = set()
for name in "broker-1", "broker-2", "broker-3":
    variables = services[name]["environment"]
    for settings in ("QUIPU_KAFKA_LISTEN", "QUIPU_KAFKA_ADVERTISE"), ("QUIPU_GRPC_LISTEN", "QUIPU_ADVERTISED_GRPC"):
        listen, advertise = (dict(it.split("://") for it in variables[key].split(",")) for key in settings)
        assert list(listen) == list(advertise) == ["INSIDE", "OUTSIDE"], name
        assert advertise["INSIDE"] == listen["INSIDE"].replace("0.0.0.0", name), name
        assert listen["OUTSIDE"].replace("0.0.0.0", advertise["OUTSIDE"]) in services[name]["ports"], name
        hosts.add(advertise["OUTSIDE"])
assert len(hosts) == 6 and all(it.startswith("127.0.0.1:") for it in hosts), hosts
PYTHON
}
