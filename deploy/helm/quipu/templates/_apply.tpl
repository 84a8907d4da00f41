{{/* The Secret with the login of the ServiceMonitor, if the chart creates that user. */}}
{{- define "quipu.metricsSecret" -}}
{{- $monitor := .Values.serviceMonitor -}}
{{- if and $monitor.enabled (not $monitor.credentialsSecret) (not .Values.security.insecure) -}}
{{ include "quipu.name" . }}-metrics
{{- end -}}
{{- end -}}

{{/* The value `apply` with the user of the ServiceMonitor, as JSON. */}}
{{- define "quipu.declared" -}}
{{- $all := deepCopy (default dict .Values.apply) -}}
{{- with include "quipu.metricsSecret" . -}}
{{- $_ := set $all "users" (append (default list $all.users) (dict "name" . "passwordSecret" .)) -}}
{{- $acl := dict "principal" . "allow" "describe" "cluster" true -}}
{{- $_ := set $all "acls" (append (default list $all.acls) $acl) -}}
{{- end -}}
{{- toJson $all -}}
{{- end -}}

{{/*
The lines of a table of TOML. It takes the prefix of their keys, and a map. Helm's toToml would write
each number of a file of values as a float.
*/}}
{{- define "quipu.tomlKeys" -}}
{{- $prefix := index . 0 -}}
{{- range $key, $value := index . 1 -}}
{{- if kindIs "map" $value -}}
{{- include "quipu.tomlKeys" (list (printf "%s%s." $prefix $key) $value) -}}
{{- else }}
{{ $prefix }}{{ $key }} = {{ toJson $value }}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* The file for `quipu apply`. It has no table `prune`, so it deletes nothing. */}}
{{- define "quipu.applyFile" -}}
{{- $declared := include "quipu.declared" . | fromJson -}}
{{- range $table := list "topic" "queue" "acl" "quota" -}}
{{- range get $declared (printf "%ss" $table) | default list }}
[[{{ $table }}]]
{{- include "quipu.tomlKeys" (list "" .) }}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* A container of the hook `apply`. It takes the root, a name, and the arguments. */}}
{{- define "quipu.applyStep" -}}
{{- $root := index . 0 -}}
- name: {{ index . 1 }}
  args: {{ index . 2 | toJson }}
  {{- include "quipu.command" $root | nindent 2 }}
  {{- include "quipu.hookResources" $root | nindent 2 }}
  env:
    - {name: QUIPU_BROKER, value: "{{ include "quipu.name" $root }}:9093"}
    - {name: QUIPU_IGNORE_BUCKET, value: "true"}
    {{- if include "quipu.trust" $root }}
    - {name: QUIPU_CERTS_DIR, value: /etc/quipu/certs}
    {{- end }}
  volumeMounts:
    - {name: input, mountPath: /etc/quipu/apply, readOnly: true}
    {{- if include "quipu.trust" $root }}
    - {name: certs, mountPath: /etc/quipu/certs, readOnly: true}
    {{- end }}
{{- end -}}
