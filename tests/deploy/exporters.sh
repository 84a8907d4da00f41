# shellcheck shell=bash disable=SC2154 # The parts of tests/deploy/run share variables.
# Tests the systemd unit and the chart's values for exporters, and runs their commands.

try_exporters() {
  # shellcheck source=/dev/null
  source tests/deploy/chart.sh
  need systemd-analyze systemd
  need_conda helm kubernetes-helm=3.19.0
  install_validator
  sed "s|/usr/local/bin/quipu|$QUIPU|" deploy/quipu-export@.service >"$scratch/quipu-export@.service"
  check "systemd accepts the unit of an exporter" output_is "" verify_exporter_unit
  check "its command exports the topics of the example" exports_with unit_arguments

  local lake='{"name":"lake","args":["orders","payments","--format","iceberg","--out","/mnt/quipu-lake","--jobs",1]'
  check "two exporters are rendered" render exporting --set-json \
    "exporters=[$lake,\"filesSecret\":\"files\",\"envSecret\":\"cloud\"},${lake/lake/other}}]"
  check "their manifests are valid" quietly validate exporting
  check "an insecure one is rendered" render plain --set security.insecure=true --set-json "exporters=[$lake}]"
  check "its manifests are valid" quietly validate plain
  check "an exporter gets the CA, but not the key of the brokers" output_is "[{'key': 'ca.crt', 'path': 'ca.crt'}]" \
    exporter_field 'print(pod["volumes"][0]["secret"]["items"])'
  check "its arguments export the topics" exports_with exporter_field 'print(*pod["containers"][0]["args"])'
  check "an exporter needs arguments" refuses_with args template x --set 'exporters[0].name=lake'
}

verify_exporter_unit() { systemd-analyze verify "$scratch/quipu-export@lake.service" 2>&1; }

unit_arguments() {
  local given
  given=$(sed -n 's/^QUIPU_EXPORT_ARGUMENTS=//p' deploy/quipu-export.env)
  sed -n "s/%i/lake/; s|\$QUIPU_EXPORT_ARGUMENTS|$given|; s|^ExecStart=[^ ]* ||p" deploy/quipu-export@.service
}

# exporter_field STATEMENT: runs Python with the pod of the first rendered exporter.
exporter_field() {
  "$python" -c "import sys, yaml
pod = next(it for it in yaml.safe_load_all(sys.stdin) if it and it['kind'] == 'Deployment')['spec']['template']['spec']
$1" <"$scratch/exporting.yaml"
}

# exports_with COMMAND...: runs quipu with the arguments that the command prints.
exports_with() (
  local root exporter arguments topic
  root=$(mktemp -d -p "$scratch")
  trap 'kill "${exporter:-}"; [ -z "$broker_pid" ] || kill_broker' EXIT
  start_broker "$root/data" || return
  for topic in orders payments; do
    "$QUIPU" topic create "$topic" >/dev/null && echo '{"n": 1}' | quietly "$QUIPU" produce "$topic" || return
  done
  read -ra arguments < <("$@" | sed "s|/mnt/quipu-lake|$root/lake|")
  "$QUIPU" "${arguments[@]}" 2>"$root/log" &
  exporter=$!
  within 30 has_offsets && test -e "$root/lake/payments/metadata/version-hint.text"
)

has_offsets() { [ "$("$QUIPU" group describe quipu-export-lake | grep -cE 'orders|payments')" -ge 2 ]; }
