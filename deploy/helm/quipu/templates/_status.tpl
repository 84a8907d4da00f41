{{/* A hook that fails unless the cluster is healthy. It takes the root, a name and the hook. */}}
{{- define "quipu.statusPod" -}}
{{- $name := index . 1 -}}
{{- $hook := index . 2 -}}
{{- with index . 0 -}}
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "quipu.name" . }}-{{ $name }}
  labels:
    app.kubernetes.io/managed-by: {{ .Release.Service }}
    helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
  annotations:
    helm.sh/hook: {{ $hook }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  {{- with .Values.imagePullSecrets }}
  imagePullSecrets: {{- toYaml . | nindent 4 }}
  {{- end }}
  securityContext:
    runAsNonRoot: true
    runAsUser: 65532
    runAsGroup: 65532
    fsGroup: 65532
    seccompProfile:
      type: RuntimeDefault
  containers:
    - name: status
      image: {{ include "quipu.image" . }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      args: [cluster, status, --broker, "{{ include "quipu.name" . }}:9093"{{ if eq $hook "pre-upgrade" }}, --wait, 2m{{ end }}]
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities:
          drop: [ALL]
  {{- if not .Values.security.insecure }}
      env:
        - name: QUIPU_CERTS_DIR
          value: /etc/quipu/certs
      volumeMounts:
        - name: certs
          mountPath: /etc/quipu/certs
          readOnly: true
  volumes: {{- include "quipu.certsVolume" . | nindent 4 }}
  {{- end }}
{{- end }}
{{- end }}
