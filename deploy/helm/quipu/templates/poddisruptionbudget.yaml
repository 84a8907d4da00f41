{{- /* Kubernetes refuses to evict a pod that has two budgets. */}}
{{- if eq .Release.Name (first (default (list .Release.Name) .Values.clusterReleases)) }}
# Only one broker may be down at a time. With two of three down, there is no quorum and nothing is
# acknowledged.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "quipu.name" . }}
  labels: {{- include "quipu.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector: {{- include "quipu.clusterSelector" . | nindent 4 }}
{{- end }}
