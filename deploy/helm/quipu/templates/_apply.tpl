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

{{/* The commands of the hook `apply` in their order, as a JSON list of names with arguments. */}}
{{- define "quipu.applySteps" -}}
{{- $steps := list -}}
{{- range $index, $user := (include "quipu.declared" . | fromJson).users -}}
{{- $options := list "--new-password-file" (printf "/etc/quipu/apply/password-%d" $index) "--" $user.name -}}
{{- $steps = append $steps (dict "name" (printf "user-%d" $index) "args" (concat (list "user" "create" "--if-not-exists") $options)) -}}
{{- $steps = append $steps (dict "name" (printf "password-%d" $index) "args" (concat (list "user" "password") $options)) -}}
{{- with $user.roles -}}
{{- $roles := list "user" "roles" -}}
{{- range . }}{{ $roles = append $roles (printf "--add=%s" .) }}{{ end -}}
{{- $steps = append $steps (dict "name" (printf "roles-%d" $index) "args" (concat $roles (list "--" $user.name))) -}}
{{- end -}}
{{- end -}}
{{- if include "quipu.applyFile" . -}}
{{- $steps = append $steps (dict "name" "apply" "args" (list "apply" "/etc/quipu/apply/values.toml")) -}}
{{- end -}}
{{- if and $steps .Release.IsInstall -}}
{{- $steps = prepend $steps (dict "name" "wait" "args" (list "cluster" "status" "--wait" "1h")) -}}
{{- end -}}
{{- toJson $steps -}}
{{- end -}}

{{/* A container of the hook `apply`. It takes the root, a step, and a result of quipu.trust. */}}
{{- define "quipu.applyContainer" -}}
{{- $root := index . 0 -}}
{{- $step := index . 1 -}}
{{- $trust := index . 2 -}}
- name: {{ $step.name }}
  args: {{ toJson $step.args }}
  {{- include "quipu.command" $root | nindent 2 }}
  {{- include "quipu.hookResources" $root | nindent 2 }}
  env:
    - {name: QUIPU_BROKER, value: "{{ include "quipu.stayingPods" $root }}"}
    - {name: QUIPU_IGNORE_BUCKET, value: "true"}
    {{- if $trust }}
    - {name: QUIPU_CERTS_DIR, value: /etc/quipu/certs}
    {{- end }}
  volumeMounts:
    - {name: input, mountPath: /etc/quipu/apply, readOnly: true}
    {{- if $trust }}
    - {name: certs, mountPath: /etc/quipu/certs, readOnly: true}
    {{- end }}
{{- end -}}

{{/* A pod whose Secret is missing would only wait. Takes the root and the installed StatefulSet. */}}
{{- define "quipu.validateUsers" -}}
{{- $root := index . 0 -}}
{{- $isInstalled := index . 1 -}}
{{- $names := list -}}
{{- range ($root.Values.apply).users -}}
{{- if has .name $names -}}
{{- fail (printf "apply.users has %s twice: remove one entry" .name) -}}
{{- end -}}
{{- $names = append $names .name -}}
{{- $key := default "password" .passwordKey -}}
{{- if and $isInstalled (not (dig "data" $key "" (lookup "v1" "Secret" $root.Release.Namespace .passwordSecret))) -}}
{{- fail (printf "the password of user %s is missing: create the Secret %s with the key %s" .name .passwordSecret $key) -}}
{{- end -}}
{{- end -}}
{{- end -}}
