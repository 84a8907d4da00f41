{{- /* Argo CD renders each sync as an installation, and would run the hook before the first. */}}
{{- if .Release.IsUpgrade }}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "quipu.name" .) }}
{{- $restarts := ne (dig "metadata" "annotations" "checksum/pods" "" $installed) (include "quipu.podChecksum" .) }}
{{- $shrinks := lt (int .Values.replicas) (int (dig "spec" "replicas" 0 $installed)) }}
{{- if or $restarts $shrinks }}
# With `podManagementPolicy: Parallel`, an update stops a broker even if another one is down. This
# hook refuses to stop a broker of an unhealthy cluster. `helm upgrade --no-hooks` skips it.
{{ include "quipu.statusPod" (list . "before-upgrade" "pre-upgrade" (include "quipu.installedTrust" .)) }}
{{- end }}
{{- end }}
