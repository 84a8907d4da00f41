# `helm test`: checks the health of the cluster.
{{ include "quipu.statusPod" (list . "status" "test" (include "quipu.trust" .)) }}
