{{/*
The parts of a pod that runs commands of `quipu` and ends. All hooks use them.
*/}}

{{/*
Takes a map with the root, the end of the pod's name, the events of the hook, further annotations,
and whether the pod stays for its logs.
*/}}
{{- define "quipu.hookPod" -}}
{{- $hook := . -}}
{{- with .root -}}
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "quipu.name" . }}-{{ $hook.name }}
  labels:
    app.kubernetes.io/name: quipu-hook
    app.kubernetes.io/managed-by: {{ .Release.Service }}
    {{ include "quipu.chartLabel" . }}
  annotations:
    helm.sh/hook: {{ $hook.events }}
    helm.sh/hook-delete-policy: before-hook-creation{{ if not $hook.stays }},hook-succeeded{{ end }}
    {{- range $name, $value := $hook.annotations }}
    {{ $name }}: {{ quote $value }}
    {{- end }}
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  enableServiceLinks: false
  {{- with .Values.nodeSelector }}
  nodeSelector: {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- with .Values.tolerations }}
  tolerations: {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- with .Values.imagePullSecrets }}
  imagePullSecrets: {{- toYaml . | nindent 4 }}
  {{- end }}
  securityContext:
    {{- include "quipu.user" . | nindent 4 }}
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile:
      type: RuntimeDefault
{{- end -}}
{{- end -}}

{{/* The fields that each container of a hook has, except for its resources. */}}
{{- define "quipu.command" -}}
image: {{ include "quipu.image" . }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end -}}

{{- define "quipu.hookResources" -}}
{{- with .Values.hookResources -}}
resources: {{ toJson . }}
{{- else -}}
resources:
  requests: {cpu: 50m, memory: 64Mi}
  limits: {cpu: 500m, memory: 256Mi}
{{- end -}}
{{- end -}}
