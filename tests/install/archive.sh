# shellcheck shell=bash disable=SC2154,SC2034 # The parts of tests/install/run share variables.
# Unpacks the static archive.

try_archive() {
  check "the checksums match" env -C "$release_files" sha256sum --quiet --check SHA256SUMS
  require "the archive is unpacked" tar -xf "$release_files"/*.tar.gz --strip-components=1 || return 0
  check "it has the unit, configuration, manual and completions" has_shared_files .
  check "it has the licence" cmp share/doc/quipu/LICENSE "$repository/LICENSE"
  check "it has the licences of glibc and of the crates" names_third_parties
  quipu=("$PWD/bin/quipu")
  require "a broker starts" serve "${quipu[@]}" dev --data-dir data || return 0
  exercise lake
  check "the broker stops" stop_broker
}

names_third_parties() {
  local name
  for name in "GNU C Library" aws-lc-sys tokio parquet; do
    grep -q "^==== $name" share/doc/quipu/THIRD-PARTY || { echo "missing: $name"; return 1; }
  done
}
