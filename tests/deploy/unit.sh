# Tests the systemd unit and its environment file.

source tests/deploy/unit_calls.sh

try_unit() {
  need systemd-analyze systemd
  # systemd-analyze fails if the binary in the unit does not exist.
  sed "s|/usr/local/bin/quipu|$QUIPU|" deploy/quipu.service >"$scratch/quipu.service"
  check "systemd accepts the unit" output_is "" verify_unit
  check "and rates its exposure 1.5 of 10 or less" quietly systemd-analyze security --offline=yes --threshold=15 "$scratch/quipu.service"
  check "the unit reads the optional environment file" grep -qx EnvironmentFile=-/etc/quipu/quipu.env deploy/quipu.service
  check "whose example sets nothing" refuses grep -q '^[^#]' deploy/quipu.env
  check "the unit can write to the example's directory bucket" grep -qx "ReadWritePaths=-$(example_path QUIPU_BUCKET)" deploy/quipu.service
  check "a broker with the example's paths takes a restore point" with_example_bucket
  check_system_calls
}

example_path() { sed -n "s|^#$1=/|/|p" deploy/quipu.env; }

with_example_bucket() {
  local root=$scratch/machine
  local -x QUIPU_BUCKET QUIPU_BUCKET_KEY_FILE
  QUIPU_BUCKET=$root$(example_path QUIPU_BUCKET)
  QUIPU_BUCKET_KEY_FILE=$root$(example_path QUIPU_BUCKET_KEY_FILE)
  mkdir -p "$QUIPU_BUCKET" "$(dirname "$QUIPU_BUCKET_KEY_FILE")"
  printf '%032d\n' 7 >"$QUIPU_BUCKET_KEY_FILE"
  takes_restore_point "$root/data" && test -e "$QUIPU_BUCKET/owner"
}

verify_unit() { systemd-analyze verify "$scratch/quipu.service" 2>&1; }
