{{- $listeners := include "quipu.externalListeners" . | fromJson }}
{{- if $listeners }}
{{- include "quipu.validate" . }}
{{- $name := include "quipu.name" . }}
{{- $external := .Values.external }}
{{- $type := default "LoadBalancer" $external.type }}
{{- $ordinals := include "quipu.ordinals" . | splitList " " }}
# The pods share one template and the image has no shell, so each pod reads its addresses from its
# own configuration file.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-listeners
  labels: {{- include "quipu.labels" . | nindent 4 }}
data:
  {{- range $ordinals }}
  {{ $name }}-{{ . }}.toml: |
    {{- include "quipu.listenerSettings" (list $ .) | trim | nindent 4 }}
  {{- end }}
{{- range $ordinal := $ordinals }}
{{- $host := include "quipu.externalHost" (list $ $ordinal) }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-{{ $ordinal }}-external
  labels: {{- include "quipu.labels" $ | nindent 4 }}
  {{- with $external.annotations }}
  annotations:
    {{- range $key, $value := . }}
    {{ quote $key }}: {{ toString $value | replace "{id}" $ordinal | replace "{host}" $host | quote }}
    {{- end }}
  {{- end }}
spec:
  type: {{ $type }}
  {{- include "quipu.ipFamilies" $ }}
  {{- range $key, $value := pick $external "externalTrafficPolicy" "loadBalancerClass" "loadBalancerSourceRanges" }}
  {{- if $value }}
  {{ $key }}: {{ toJson $value }}
  {{- end }}
  {{- end }}
  # A broker can lead partitions while it is not ready.
  publishNotReadyAddresses: true
  selector: {{- include "quipu.selector" $ | nindent 4 }}
    statefulset.kubernetes.io/pod-name: {{ $name }}-{{ $ordinal }}
  ports:
    {{- range $api, $listener := $listeners }}
    - name: {{ $api }}
      port: {{ int $listener.port }}
      targetPort: {{ $api }}-external
      {{- if eq $type "NodePort" }}
      nodePort: {{ include "quipu.externalPort" (list $ $ordinal $listener) }}
      {{- end }}
    {{- end }}
{{- end }}
{{- end }}
