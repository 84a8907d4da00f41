{{- if .Values.serviceMonitor.enabled }}
{{- $name := include "quipu.name" . }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  labels: {{- include "quipu.labels" . | nindent 4 }}
    {{- with .Values.serviceMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels: {{- include "quipu.selector" . | nindent 6 }}
  endpoints:
    # Only the headless service has this port, so each broker is scraped once.
    - port: http
      interval: {{ .Values.serviceMonitor.interval }}
      # The alert rules and the dashboard expect this job name.
      relabelings:
        - {action: replace, targetLabel: job, replacement: quipu}
      {{- if not .Values.security.insecure }}
      {{- $secret := default (include "quipu.metricsSecret" .) .Values.serviceMonitor.credentialsSecret }}
      scheme: https
      tlsConfig:
        # Prometheus connects to IP addresses, which the certificate does not contain.
        serverName: {{ $name }}
        ca:
          {{- if .Values.security.caBundle }}
          configMap: {name: {{ $name }}-trust, key: ca.crt}
          {{- else }}
          secret: {name: {{ $name }}-node, key: ca.crt}
          {{- end }}
      basicAuth:
        username: {name: {{ $secret | quote }}, key: username}
        password: {name: {{ $secret | quote }}, key: password}
      {{- end }}
{{- with include "quipu.metricsSecret" . }}
{{- $stored := dig "data" "password" "" (lookup "v1" "Secret" $.Release.Namespace .) }}
---
# The hook `apply` creates this user, so its Secret must be an earlier hook.
apiVersion: v1
kind: Secret
metadata:
  name: {{ . }}
  labels: {{- include "quipu.labels" $ | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
data:
  username: {{ b64enc . }}
  password: {{ default (randAlphaNum 32 | b64enc) $stored }}
{{- end }}
{{- end }}
