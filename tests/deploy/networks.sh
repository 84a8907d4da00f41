# shellcheck shell=bash disable=SC2154,SC2034 # The parts of tests/deploy/run share variables.
# Runs three brokers between two networks. Each client has a network namespace from which only the
# addresses of its own listener are reachable.

try_networks() {
  need ip iproute2
  need kcat kcat
  on_exit+=(remove_networks)
  check "the networks are created" create_networks
  local node side voters=1@10.1.0.1:19093,2@10.1.0.1:29093,3@10.1.0.1:39093
  for node in 1 2 3; do
    within_network brokers "$QUIPU" server --node-id "$node" --voters "$voters" --insecure \
      --data-dir "$scratch/network-$node" --http-listen 127.0.0.1:0 \
      --grpc-listen "INSIDE://10.1.0.1:${node}9093,OUTSIDE://10.2.0.1:${node}9095" \
      --kafka-listen "INSIDE://10.1.0.1:${node}9092,OUTSIDE://10.2.0.1:${node}9094" \
      >"$scratch/network-$node.log" 2>&1 </dev/null &
  done
  check "the cluster forms" within 60 within_network inside "$QUIPU" cluster status --broker 10.1.0.1:19093
  check "the outside does not reach the inner listener" \
    refuses within_network outside bash -c ': </dev/tcp/10.1.0.1/19093'
  for side in inside:10.1.0.1:19093:19092 outside:10.2.0.1:19095:19094; do
    local name host grpc kafka
    IFS=: read -r name host grpc kafka <<<"$side"
    check "a gRPC client $name writes and reads in a group" grpc_round_trip "$name" "$host:$grpc"
    check "a Kafka client $name writes and reads in a group" kafka_round_trip "$name" "$host:$kafka"
  done
}

within_network() { ip netns exec "quipu-$$-$1" "${@:2}"; }

create_networks() {
  local name number=0
  for name in brokers inside outside; do ip netns add "quipu-$$-$name" || return; done
  within_network brokers ip link set lo up
  for name in inside outside; do
    number=$((number + 1))
    within_network brokers ip link add "$name" type veth peer name eth0 netns "quipu-$$-$name" &&
      within_network brokers ip address add "10.$number.0.1/24" dev "$name" &&
      within_network brokers ip link set "$name" up &&
      within_network "$name" ip address add "10.$number.0.2/24" dev eth0 &&
      within_network "$name" ip link set eth0 up || return
  done
}

remove_networks() {
  local name
  for name in brokers inside outside; do
    ip netns pids "quipu-$$-$name" | xargs -r kill -9
    ip netns delete "quipu-$$-$name"
  done
}

# The topic has a leader on each broker, so a client needs all three addresses.
grpc_round_trip() {
  local client=(within_network "$1" timeout 60 "$QUIPU") options=(--broker "$2")
  quietly "${client[@]}" topic create "$1" --partitions 6 "${options[@]}" &&
    seq 600 | quietly "${client[@]}" produce "$1" "${options[@]}" &&
    [ "$("${client[@]}" consume "$1" --group "grpc-$1" --format raw "${options[@]}" | sort -n)" = "$(seq 600)" ]
}

kafka_round_trip() {
  local client=(within_network "$1" timeout 60 kcat -b "$2")
  seq 601 1200 | sed 's/.*/&:&/' | quietly "${client[@]}" -P -K : -t "$1" &&
    [ "$("${client[@]}" -G "kafka-$1" -X auto.offset.reset=earliest -e -q "$1" | sort -n)" = "$(seq 1200)" ]
}
