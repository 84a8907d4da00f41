{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "quipu.name" .) }}
{{- include "quipu.validateUsers" (list . $installed) }}
{{- $steps := include "quipu.applySteps" . | fromJsonArray }}
{{- if and $steps (not .Values.stopped) (ne (int (dig "spec" "replicas" 1 $installed)) 0) }}
{{- $trust := include (ternary "quipu.trust" "quipu.installedTrust" .Release.IsInstall) . }}
{{- $events := ternary "post-install" "pre-upgrade" .Release.IsInstall }}
{{- $file := include "quipu.applyFile" . | trim }}
# Gives the cluster the users, topics, queues, ACLs and quotas of the values. It runs before an
# upgrade: after a failed hook, the next upgrade would take back changes that Helm has made. The
# image has no shell, so each command is a container.
{{ include "quipu.hookPod" (dict "root" . "name" "apply" "events" $events "stays" true "annotations" (dict "helm.sh/hook-weight" "1" "quipu/file" $file)) }}
  {{- with initial $steps }}
  initContainers:
    {{- range . }}
    {{- include "quipu.applyContainer" (list $ . $trust) | nindent 4 }}
    {{- end }}
  {{- end }}
  containers:
    {{- include "quipu.applyContainer" (list . (last $steps) $trust) | nindent 4 }}
  volumes:
    - name: input
      projected:
        defaultMode: 288
        sources:
          - downwardAPI:
              items: [{path: values.toml, fieldRef: {fieldPath: "metadata.annotations['quipu/file']"}}]
          {{- range $index, $user := (include "quipu.declared" . | fromJson).users }}
          - secret:
              name: {{ quote $user.passwordSecret }}
              items: [{key: {{ default "password" $user.passwordKey | quote }}, path: password-{{ $index }}}]
          {{- end }}
    {{- with $trust }}
    {{- include "quipu.certsVolume" (list $ .) | nindent 4 }}
    {{- end }}
{{- end }}
