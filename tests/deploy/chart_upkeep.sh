# shellcheck shell=bash disable=SC2154 # The parts of tests/deploy/run share variables.
# Tests the values `apply`, `offline`, `probes` and `networkPolicy` as far as no pod must run.

check_upkeep() {
  cat >"$scratch/upkeep-values.yaml" <<END
apply:
  topics: [{name: orders, partitions: 6, config: {segment.bytes: 100000000, retention: {ms: 30d}}}]
  users: [{name: billing, passwordSecret: billing, roles: [writers]}]
offline: {pods: [2], args: [log, verify, /var/lib/quipu/data]}
persistence: {wal: {enabled: true}}
probes: {liveness: {failureThreshold: 12}}
networkPolicy: {enabled: true, clients: [], monitoring: [{podSelector: {matchLabels: {app: prometheus}}}]}
END
  check "values for the upkeep are rendered" render upkeep --is-upgrade --values "$scratch/upkeep-values.yaml"
  check "and valid" quietly validate upkeep
  check "a number of a topic stays an integer" file_contains 'config.segment.bytes = 100000000\n' "$scratch/upkeep.yaml"
  check "a nested setting gets its whole name" file_contains 'config.retention.ms = ' "$scratch/upkeep.yaml"
  check "a command gets all volumes of its pod" field_is wal-upkeep-2 upkeep Pod/upkeep-2-offline spec volumes wal persistentVolumeClaim claimName
  check "a probe takes a new value" pod_field_is 12 upkeep containers quipu livenessProbe failureThreshold
  check "and keeps the others" pod_field_is 10 upkeep containers quipu livenessProbe periodSeconds
  check "without clients, no rule opens Kafka's port" refuses grep -q 'port: kafka' "$scratch/upkeep.yaml"
  check "a misspelt timing is refused" refuses_with period template x --set probes.liveness.period=1
  check "a command without pods is refused" refuses_with "belong together" template x --set 'offline.args={-V}'
  check "a pod that does not exist is refused" refuses_with "no such pod" template x --set 'offline.pods={4},offline.args={-V}'
  check "a repeated user is refused" refuses_with "a twice" template x \
    --set-json 'apply.users=[{"name": "a", "passwordSecret": "a"}, {"name": "a", "passwordSecret": "b"}]'
  check "users need a secure cluster" refuses_with "need a secure cluster" template x \
    --set 'security.insecure=true,apply.users[0].name=a,apply.users[0].passwordSecret=a'
  check "only insecure pods invite a scraper without a login" refuses grep -q prometheus.io "$scratch/three.yaml"
  check "as they can answer it" file_contains prometheus.io/scrape "$scratch/more.yaml"
}
