# Tests the systemd unit.

try_unit() {
  need systemd-analyze systemd
  # systemd-analyze fails if the binary in the unit does not exist.
  sed "s|/usr/local/bin/quipu|$QUIPU|" deploy/quipu.service >"$scratch/quipu.service"
  check "systemd accepts the unit" output_is "" verify_unit
  check "and rates its exposure 1.5 of 10 or less" quietly systemd-analyze security --offline=yes --threshold=15 "$scratch/quipu.service"
}

verify_unit() { systemd-analyze verify "$scratch/quipu.service" 2>&1; }
