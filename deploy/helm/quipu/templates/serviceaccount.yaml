{{- with (.Values.serviceAccount).annotations }}
# The cloud gives the brokers' pods the identity that these annotations name.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "quipu.name" $ }}
  labels: {{- include "quipu.labels" $ | nindent 4 }}
  annotations: {{- toYaml . | nindent 4 }}
automountServiceAccountToken: false
{{- end }}
