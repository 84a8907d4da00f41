{{- $policy := default dict .Values.networkPolicy }}
{{- if $policy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "quipu.name" . }}
  labels: {{- include "quipu.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "quipu.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # The brokers, hooks and exporters.
    - from:
        - podSelector:
            matchExpressions:
              - {key: app.kubernetes.io/name, operator: In, values: [{{ .Chart.Name }}, quipu-hook, quipu-export]}
      ports: [{port: grpc}]
    {{- /* A rule without peers would admit everyone. */}}
    {{- with $policy.clients }}
    - from: {{ toJson . }}
      ports: [{port: kafka}, {port: grpc}, {port: http}, {port: sqs}, {port: amqp}, {port: redis}, {port: schemas}]
    {{- end }}
    {{- with $policy.monitoring }}
    - from: {{ toJson . }}
      ports: [{port: http}]
    {{- end }}
    {{- range $api, $_ := include "quipu.externalListeners" . | fromJson }}
    - ports: [{port: {{ $api }}-external}]
    {{- end }}
{{- end }}
