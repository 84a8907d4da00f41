{{/*
The variables of a broker. Server-side apply refuses a repeated name, so the last one wins. A
variable can refer only to earlier ones, so POD_NAME comes first.
*/}}
{{- define "quipu.environment" -}}
{{- $all := concat (include "quipu.ownVariables" . | fromYamlArray) (default list .Values.extraEnv) -}}
{{- $last := dict -}}
{{- range $index, $variable := $all }}{{ $_ := set $last $variable.name $index }}{{ end -}}
{{- $kept := list (index $all $last.POD_NAME) -}}
{{- range $index, $variable := $all -}}
{{- if and (eq $index (get $last $variable.name)) (ne $variable.name "POD_NAME") -}}
{{- $kept = append $kept $variable -}}
{{- end -}}
{{- end -}}
{{- toYaml $kept -}}
{{- end -}}

{{- define "quipu.ownVariables" -}}
{{- $external := include "quipu.externalListeners" . | fromJson }}
{{- $any := include "quipu.anyAddress" . }}
{{- $bucket := default dict .Values.bucket }}
- name: QUIPU_NODE_ID
  valueFrom:
    fieldRef:
      fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
- name: POD_NAME
  valueFrom:
    fieldRef:
      fieldPath: metadata.name
{{- if $external }}
- name: QUIPU_CONFIG
  value: /etc/quipu/listeners/$(POD_NAME).toml
{{- else }}
- name: QUIPU_ADVERTISED_GRPC
  value: $(POD_NAME).{{ include "quipu.domain" . }}:9093
- name: QUIPU_KAFKA_ADVERTISE
  value: $(POD_NAME).{{ include "quipu.domain" . }}:9092
{{- if eq $any "[::]" }}
- name: QUIPU_GRPC_LISTEN
  value: "[::]:9093"
- name: QUIPU_KAFKA_LISTEN
  value: "[::]:9092"
{{- end }}
{{- end }}
{{- if eq $any "[::]" }}
- name: QUIPU_HTTP_LISTEN
  value: "[::]:9094"
{{- end }}
{{- if (.Values.sqs).enabled }}
- name: QUIPU_SQS_LISTEN
  value: "{{ $any }}:9324"
{{- end }}
{{- if (.Values.amqp).enabled }}
- name: QUIPU_AMQP_LISTEN
  value: "{{ $any }}:5672"
{{- end }}
{{- if (.Values.redis).enabled }}
- name: QUIPU_REDIS_LISTEN
  value: "{{ $any }}:6379"
{{- end }}
{{- if (.Values.schemaRegistry).enabled }}
- name: QUIPU_SCHEMA_LISTEN
  value: "{{ $any }}:8081"
{{- end }}
{{- if ne (toString .Values.rejoin) "false" }}
- name: QUIPU_REJOIN
  value: "true"
{{- end }}
{{- if not .Values.join }}
# The voters form the cluster unless an address of QUIPU_JOIN knows one. All other nodes join it.
- name: QUIPU_VOTERS
  value: {{ include "quipu.voters" . | quote }}
{{- end }}
- name: QUIPU_JOIN
  value: {{ include "quipu.join" . | quote }}
# Some file systems create their own files in the root of the volume.
- name: QUIPU_DATA_DIR
  value: /var/lib/quipu/data
{{- with .Values.memory }}
- name: QUIPU_MEMORY
  value: {{ quote . }}
{{- end }}
{{- with .Values.rack }}
- name: QUIPU_RACK
  value: {{ . | quote }}
{{- end }}
{{- if include "quipu.rackIsZone" . }}
# Without the label, the variable is empty and the node has no rack.
- name: QUIPU_RACK
  valueFrom:
    fieldRef:
      fieldPath: metadata.labels['topology.kubernetes.io/zone']
{{- end }}
{{- if .Values.security.insecure }}
- name: QUIPU_INSECURE
  value: "true"
{{- else }}
- name: QUIPU_CERTS_DIR
  value: /etc/quipu/certs
- name: QUIPU_NODE_PRINCIPALS
  value: User:{{ include "quipu.nodeName" . }}
- name: QUIPU_TLS
  value: {{ .Values.security.tls }}
- name: QUIPU_AUTHORIZE
  value: {{ .Values.security.authorize }}
{{- end }}
{{- with $bucket.url }}
- name: QUIPU_BUCKET
  value: {{ quote . }}
{{- end }}
{{- if $bucket.keySecret }}
- name: QUIPU_BUCKET_KEY_FILE
  value: /etc/quipu/bucket-key/bucket.key
{{- end }}
{{- $hasFile := false }}
{{- range .Values.extraEnv }}{{ $hasFile = or $hasFile (eq .name "QUIPU_CONFIG") }}{{ end }}
{{- /* The variable would override the hosts of a configuration file. */}}
{{- if not $hasFile }}
- name: QUIPU_CONSOLE_HOST
  value: {{ include "quipu.serviceHosts" . | fromJsonArray | join "," | quote }}
{{- end }}
- name: QUIPU_LOG_FORMAT
  value: {{ .Values.logFormat | quote }}
{{- end -}}
