{{- $name := include "quipu.name" . }}
{{- $users := default list (include "quipu.declared" . | fromJson).users }}
{{- $file := include "quipu.applyFile" . | trim }}
{{- if or $users $file }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-apply
  labels: {{- include "quipu.labels" . | nindent 4 }}
data:
  cluster.toml: {{ quote $file }}
{{- if not .Values.stopped }}
---
# Gives the cluster the users, topics, queues, ACLs and quotas of the values. The image has no
# shell, so each command is a container.
{{ include "quipu.hookPod" (dict "root" . "name" "apply" "events" "post-install,post-upgrade" "stays" true) }}
  {{- if or $users .Release.IsInstall }}
  initContainers:
  {{- end }}
    {{- if .Release.IsInstall }}
    {{- include "quipu.applyStep" (list . "wait" (list "cluster" "status" "--wait" "1h")) | nindent 4 }}
    {{- end }}
    {{- range $index, $user := $users }}
    {{- $options := list "--new-password-file" (printf "/etc/quipu/apply/password-%d" $index) "--timeout" "3m" "--" $user.name }}
    {{- include "quipu.applyStep" (list $ (printf "user-%d" $index) (concat (list "user" "create" "--if-not-exists") $options)) | nindent 4 }}
    {{- include "quipu.applyStep" (list $ (printf "password-%d" $index) (concat (list "user" "password") $options)) | nindent 4 }}
    {{- with $user.roles }}
    {{- $roles := list "user" "roles" }}
    {{- range . }}{{ $roles = append $roles (printf "--add=%s" .) }}{{ end }}
    {{- include "quipu.applyStep" (list $ (printf "roles-%d" $index) (concat $roles (list "--" $user.name))) | nindent 4 }}
    {{- end }}
    {{- end }}
  containers:
    {{- include "quipu.applyStep" (list . "apply" (list "apply" "/etc/quipu/apply/cluster.toml" "--timeout" "3m")) | nindent 4 }}
  volumes:
    - name: input
      projected:
        defaultMode: 288
        sources:
          - configMap: {name: {{ $name }}-apply}
          {{- range $index, $user := $users }}
          - secret:
              name: {{ quote $user.passwordSecret }}
              items: [{key: {{ default "password" $user.passwordKey | quote }}, path: password-{{ $index }}}]
          {{- end }}
    {{- with include "quipu.trust" . }}
    {{- include "quipu.certsVolume" (list $ .) | nindent 4 }}
    {{- end }}
{{- end }}
{{- end }}
