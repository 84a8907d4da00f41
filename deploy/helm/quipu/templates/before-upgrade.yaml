# With `podManagementPolicy: Parallel`, an update stops a broker even if another one is down. This
# hook refuses an upgrade of an unhealthy cluster. `helm upgrade --no-hooks` skips it.
{{ include "quipu.statusPod" (list . "before-upgrade" "pre-upgrade") }}
