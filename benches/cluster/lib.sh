# Functions for the scripts in this directory, which `source` this file. They accept two options:
# --quipu PATH (default: target/dist/quipu) and --data DIR (default: the directory of the
# binary). The brokers listen on loopback. On exit, the brokers are killed and their data is
# removed.

here=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
quipu=$here/target/dist/quipu
base=

usage() {
  echo "usage: $0 [--quipu PATH] [--data DIR]" >&2
  exit 2
}

while [ "$#" -gt 0 ]; do
  case $1 in
    --quipu) quipu=${2:?} ;;
    --data) base=${2:?} ;;
    *) usage ;;
  esac
  shift 2
done
[ -x "$quipu" ] || { echo "no binary at $quipu: cargo build --profile dist -p quipu" >&2; exit 1; }
data=$(mktemp -d "${base:-$(dirname "$quipu")}/quipu-bench.XXXXXX")
# These ports are below the range that the kernel uses for outgoing connections.
port=$((20000 + $$ % 10000))
declare -A pids=()

clean_up() {
  local node
  for node in "${!pids[@]}"; do kill -9 "${pids[$node]}" 2>/dev/null || true; done
  wait 2>/dev/null || true
  rm -rf "$data"
}
trap clean_up EXIT

address() { echo "127.0.0.1:$((port + 3 * $1))"; }
http_address() { echo "127.0.0.1:$((port + 3 * $1 + 1))"; }
kafka_address() { echo "127.0.0.1:$((port + 3 * $1 + 2))"; }

# start_node N MEMBERSHIP...: starts a broker with the given membership options.
start_node() {
  local node=$1
  shift
  "$quipu" server --node-id "$node" --data-dir "$data/$node" "$@" --grpc-listen "$(address "$node")" \
    --http-listen "$(http_address "$node")" --kafka-listen "$(kafka_address "$node")" >>"$data/$node.log" 2>&1 &
  pids[$node]=$!
}

# start_cluster N...: starts these brokers as one cluster and waits until all are ready.
start_cluster() {
  local node voters=
  for node in "$@"; do voters+=${voters:+,}$node@$(address "$node"); done
  for node in "$@"; do start_node "$node" --voters "$voters"; done
  for node in "$@"; do until is_ready "$node"; do must_run "$node"; sleep 0.05; done; done
}

must_run() {
  kill -0 "${pids[$1]}" 2>/dev/null || { tail -n 20 "$data/$1.log" >&2; exit 1; }
}

# This function runs in a subshell because a failed `exec` redirection exits the shell.
is_ready() (
  exec 3<>"/dev/tcp/127.0.0.1/$((port + 3 * $1 + 1))"
  printf 'GET /readyz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n' >&3
  read -r _ status _ <&3 && [ "$status" = 200 ]
) 2>/dev/null

# ticks PID: prints the user and system processor time of a process in hundredths of a second.
ticks() { sed 's/.*) //' "/proc/$1/stat" | awk '{ print $12 + $13 }'; }

# ticks_of N...: prints the total processor time of these brokers in hundredths of a second.
ticks_of() {
  local node sum=0
  for node in "$@"; do sum=$((sum + $(ticks "${pids[$node]}"))); done
  echo "$sum"
}

# seconds_since NANOSECONDS: prints the seconds since a time of `date +%s%N`.
seconds_since() { awk -v since="$1" -v now="$(date +%s%N)" 'BEGIN { printf "%.2f", (now - since) / 1e9 }'; }

# megabytes N FIELD: prints a figure of a broker's memory, such as RssAnon.
megabytes() { awk -v name="$2:" '$1 == name { printf "%.0f", $2 * 1024 / 1e6 }' "/proc/${pids[$1]}/status"; }

# instances_of N: prints the number of replicas of a broker that are not asleep.
instances_of() {
  curl --silent --fail --max-time 60 "http://$(http_address "$1")/metrics" |
    awk '$1 == "quipu_replicas" { n += $2 } $1 == "quipu_replicas_asleep" { n -= $2; print n }'
}

# write TOPIC RECORDS OPTION...: writes each record to the next partition, and prints a report.
write() { "$quipu" bench produce --topic "$1" --records "$2" --record-size 1024 --batch-bytes 1024 --json "${@:3}"; }

# latency NAME: prints a latency of a report, such as p50, in milliseconds.
latency() { grep -o "\"$1\":[0-9.]*" | awk -F: '{ printf "%.2f", $2 }' || true; }
