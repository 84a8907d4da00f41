{{- /* Argo CD renders each sync as an installation, and would run the hook before the first. */}}
{{- if .Release.IsUpgrade }}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "quipu.name" .) }}
{{- $restarts := ne (dig "metadata" "annotations" "checksum/pods" "" $installed) (include "quipu.podChecksum" .) }}
{{- $shrinks := lt (int .Values.replicas) (int (dig "spec" "replicas" 0 $installed)) }}
{{- $isStopped := or .Values.stopped (eq (int (dig "spec" "replicas" 1 $installed)) 0) }}
{{- if and (or $restarts $shrinks) (not $isStopped) }}
# The rollout guard knows only whether pods are ready. This hook asks the cluster, and refuses the
# upgrade of an unhealthy one. `helm upgrade --no-hooks` skips it.
{{ include "quipu.statusPod" (list . "before-upgrade" "pre-upgrade" (include "quipu.installedTrust" .)) }}
{{- end }}
{{- end }}
