# shellcheck shell=bash disable=SC2154,SC2034 # The parts of tests/install/run share variables.
# Installs both programs with `cargo install` from a git URL.

try_cargo_install() {
  require "cargo installs both programs" quietly install_from_git || return 0
  quipu=("$PWD/bin/quipu")
  require "a broker starts" serve "${quipu[@]}" dev --data-dir data || return 0
  exercise lake
  check "the broker stops" stop_broker
}

# A copy of the checkout's build saves compiling the dependencies. Cargo would also accept Quipu's
# own crates from that copy, so remove their fingerprints to compile them from the clone.
# Optimizing them would take most of this suite's time, and the other ways test optimized programs.
install_from_git() {
  local built=${CARGO_TARGET_DIR:-$repository/target}/release
  sed -n 's/^name = "\(quipu.*\)"$/profile.release.package.\1.opt-level = 0/p' \
    "$repository/Cargo.lock" >unoptimized.toml
  mkdir target
  [ ! -d "$built" ] || cp -a --reflink=auto "$built" target/
  rm -rf target/release/.fingerprint/quipu-*
  make_clone &&
    CARGO_TARGET_DIR=$PWD/target cargo install --root "$PWD" --locked --git "file://$clone" \
      --config "$PWD/unoptimized.toml" quipu quipu-export
}
