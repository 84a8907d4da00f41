{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "quipu.name" .) }}
{{- /* Without a StatefulSet, its pods can still run, as they do while volumes are grown. */}}
{{- if and .Release.IsUpgrade (or (not $installed) (lt (int .Values.replicas) (int (dig "spec" "replicas" 0 $installed)))) }}
# Refuses an upgrade that would remove the pod of a member.
{{ include "quipu.statusPod" (list . "before-shrink" "pre-upgrade" (include "quipu.installedTrust" .)) }}
---
{{- end }}
# A rollback runs the hooks of the revision to which it returns, so each revision has this one.
{{ include "quipu.statusPod" (list . "before-rollback" "pre-rollback" (include "quipu.trust" .)) }}
