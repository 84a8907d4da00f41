# shellcheck shell=bash disable=SC2154,SC2034 # tests/lib.sh shares its variables with this file.
# Functions for all ways of installing. Each way sets the array `quipu` to the command that runs the
# installed program.

release_files=$repository/target/release-files
clone=$scratch/${outside##*/}
log=$scratch/log

# quietly COMMAND...: writes the output to the log and prints its end if the command fails.
quietly() { "$@" >"$log" 2>&1 || { tail -n 30 "$log"; return 1; }; }

# require TEXT COMMAND...: a check that returns 1 if it fails, for steps that the rest depends on.
require() {
  local before=$failed
  check "$@"
  [ "$failed" -eq "$before" ]
}

# debian_program NAME: installs the Debian package of that name if the program is missing.
debian_program() {
  command -v "$1" >/dev/null && return
  quietly apt-get update &&
    DEBIAN_FRONTEND=noninteractive quietly apt-get install -y --no-install-recommends "$1"
}

make_clone() { [ -d "$clone" ] || git clone --quiet --bare "$repository" "$clone"; }

# Cargo caches each git URL under the last part of its path, which is unique to this run.
forget_clone() { rm -rf "${CARGO_HOME:-$HOME/.cargo}"/git/{db,checkouts}/"${clone##*/}"-*; }

# serve COMMAND...: starts a broker on loopback and waits until it is ready.
serve() {
  address=127.0.0.1:$(free_port)
  "$@" --grpc-listen "$address" --kafka-listen 127.0.0.1:0 --http-listen 127.0.0.1:0 \
    >broker.log 2>&1 </dev/null &
  broker_pid=$!
  quietly client cluster status --wait 60s || { tail broker.log; kill_broker; return 1; }
}

# client ARGUMENTS...: runs a client command. The host name tests the resolver of static programs.
client() { "${quipu[@]}" "$@" --broker "localhost:${address##*:}"; }

# exercise OUT [ROOT]: uses the broker. It exports to OUT, which is a path under ROOT.
exercise() {
  check "a topic is created" quietly client topic create orders --partitions 1
  check "1,000 records are produced" produce
  check "they are consumed" consume
  check "they are exported" export_to "$@"
}

orders() { seq --format '{"order":%g}' 1000; }
produce() { orders | quietly client produce orders --compression zstd; }
consume() { client consume orders --format raw | cmp - <(orders); }

export_to() {
  quietly client export orders --out "$1" || return 1
  grep -Eq '\b1,?000 records' "$log" || { cat "$log"; return 1; }
  [ "$(tail -c 4 "${2:-}$1"/orders/partition=0/*.parquet)" = PAR1 ]
}

# has_files DIR FILE...: checks that the files exist and are not empty.
has_files() {
  local file
  for file in "${@:2}"; do
    [ -s "$1/$file" ] || { echo "missing: $1/$file"; return 1; }
  done
}

# has_shared_files PREFIX: checks the files that both the archive and the package install.
has_shared_files() {
  has_files "$1" lib/systemd/system/quipu.service share/man/man1/quipu{,-topic-create}.1.gz \
    share/bash-completion/completions/quipu share/fish/vendor_completions.d/quipu.fish \
    share/doc/quipu/{THIRD-PARTY,examples/quipu.toml,examples/node-1.toml}
}
