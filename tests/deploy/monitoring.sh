# Tests the alert rules and the Grafana dashboard with a real Prometheus and a real broker.

prometheus_pid=

try_monitoring() {
  on_exit+=(stop_prometheus)
  check "the dashboard is the output of dashboard.py" cmp deploy/grafana/quipu.json <(deploy/grafana/dashboard.py)
  if ! install_prometheus; then
    skip "the alert rules and the panels: Prometheus is not installed and could not be downloaded"
    return
  fi
  check "the alert rules are valid" quietly promtool check rules --lint-fatal deploy/prometheus-rules.yaml
  check "the alerts on groups and on the bucket fire only above their thresholds" quietly promtool test rules tests/deploy/alerts.yaml
  check "those on redundancy fire only in clusters that can have it" quietly promtool test rules tests/deploy/redundancy_alerts.yaml
  QUIPU_BUCKET=$scratch/bucket check "a broker starts" start_broker "$scratch/monitored"
  check "it gets a lagging group and a dead letter" quietly create_backlog
  start_prometheus
  check "each panel has data" within 60 panels_have_data
  check "Prometheus raises the alert for the dead letter" within 60 is_firing QuipuDeadLetters
  check "the dead letter is redriven" quietly "$QUIPU" dlq redrive jobs
  check "and the alert ends" within 60 has_no_dead_letters
  check "it takes a restore point" within 30 "$QUIPU" remote save
  check "Prometheus has the bytes in the bucket" within 60 has_result "quipu_bucket_stored_bytes > 0"
  check "a healthy bucket raises no alert" refuses has_result 'ALERTS{alertname=~"Quipu(Bucket|Restore|Upload).*"}'
  mv "$scratch/bucket" "$scratch/unmounted"
  check "a missing bucket starts its alert" within 60 has_result 'ALERTS{alertname="QuipuBucketProblems"}'
  stop_prometheus
  check "the broker exits with status 0" stop_broker
}

# Uses the installed Prometheus, or unpacks Debian's package. An installation would start a service.
install_prometheus() {
  PATH=$PATH:$tools/prometheus/usr/bin
  if command -v prometheus >/dev/null && command -v promtool >/dev/null; then return 0; fi
  command -v apt-get >/dev/null || return 1
  echo "downloading Prometheus"
  (
    cd "$scratch" || exit
    apt-get -qq download prometheus || { apt-get -qq update && apt-get -qq download prometheus; } || exit
    # Newer releases of Debian have a separate package for promtool.
    apt-get -qq download promtool || true
    for package in prom*.deb; do dpkg -x "$package" "$tools/prometheus" || exit; done
  ) >"$log" 2>&1 || { tail -n 5 "$log"; return 1; }
}

create_backlog() {
  "$QUIPU" topic create orders --partitions 2 && seq 100 | "$QUIPU" produce orders &&
    "$QUIPU" consume orders --group billing --count 10 &&
    "$QUIPU" queue create jobs && echo broken | "$QUIPU" queue send jobs &&
    "$QUIPU" queue receive jobs --count 1 --action reject
}

# Uses the configuration of the compose file, with another target and shorter intervals.
start_prometheus() {
  prometheus_address=127.0.0.1:$(free_port)
  cp deploy/prometheus-rules.yaml "$scratch"
  sed "s/_interval: .*/_interval: 2s/; s/targets: .*/targets: ['127.0.0.1:$http_port']/" deploy/grafana/prometheus.yaml >"$scratch/prometheus.yaml"
  prometheus --config.file "$scratch/prometheus.yaml" --storage.tsdb.path "$scratch/prometheus" \
    --web.listen-address "$prometheus_address" >"$scratch/prometheus.log" 2>&1 </dev/null &
  prometheus_pid=$!
}

stop_prometheus() {
  [ -n "$prometheus_pid" ] || return 0
  kill -TERM "$prometheus_pid" 2>/dev/null || true
  wait "$prometheus_pid" 2>/dev/null || true
  prometheus_pid=
}

# Percentiles exist only if records arrive between two scrapes.
panels_have_data() {
  seq 100 | "$QUIPU" produce orders && python3 tests/deploy/panels.py deploy/grafana/quipu.json "$prometheus_address"
}

has_result() { [[ $(promtool query instant "http://$prometheus_address" "$1") == *"=>"* ]]; }
is_firing() { has_result "ALERTS{alertname=\"$1\",alertstate=\"firing\"}"; }
has_no_dead_letters() { has_result "sum(quipu_dlq_length) == 0" && ! is_firing QuipuDeadLetters; }
