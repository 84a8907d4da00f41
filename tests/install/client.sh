# shellcheck shell=bash disable=SC2154,SC2034 # The parts of tests/install/run share variables.
# Uses quipu-client in new projects, with the dependency lines of docs/install.md.

try_client() {
  local source
  require "the client and the crates below it are packaged" quietly package_crates || return 0
  check "each package has the licence" packages_have_licence
  quipu=("$repository/target/image/quipu")
  for source in packages git; do
    require "a project builds with the client from $source" quietly build_project "$source" || continue
    require "a broker starts" serve "${quipu[@]}" dev --data-dir "$source/data" || continue
    check "the project produces and consumes 1,000 records" project_prints_orders "$source"
    check "they are exported" export_to "$source/lake"
    check "the broker stops" stop_broker
  done
}

# The project compiles the unpacked packages, so cargo does not need to verify them as well.
package_crates() {
  local crate
  cargo package --manifest-path "$repository/Cargo.toml" --target-dir "$PWD/target" --locked \
    --allow-dirty --no-verify -p quipu-model -p quipu-proto -p quipu-client || return 1
  mkdir -p packages/vendor
  for crate in target/package/*.crate; do tar -xf "$crate" -C packages/vendor || return 1; done
}

packages_have_licence() {
  local crate
  for crate in packages/vendor/*; do cmp "$crate/LICENSE" "$repository/LICENSE" || return 1; done
}

# documented_lines PATTERN: prints the TOML block of docs/install.md that contains the pattern.
documented_lines() {
  awk -v pattern="$1" '
    /^```toml/ { block = ""; next }
    /^```/ { if (block ~ pattern) printf "%s", block }
    { block = /^```/ ? "" : block $0 "\n" }' "$repository/docs/install.md"
}

dependencies_from_packages() { documented_lines "patch.crates-io"; }
dependencies_from_git() { make_clone && documented_lines "git = " | sed "s|\"URL\"|\"file://$clone\"|"; }

# Both projects share a target directory, so that the other dependencies are compiled once.
build_project() {
  install -D -m 644 "$repository/tests/install/client.rs" "$1/src/main.rs"
  {
    printf '[package]\nname = "from-%s"\nedition = "2024"\n\n' "$1"
    "dependencies_from_$1"
  } >"$1/Cargo.toml"
  CARGO_PROFILE_DEV_DEBUG=false cargo build --manifest-path "$1/Cargo.toml" --target-dir target
}

project_prints_orders() { "target/debug/from-$1" "$address" | cmp - <(orders); }
