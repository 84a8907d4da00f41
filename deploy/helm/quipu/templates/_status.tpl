{{/*
Like quipu.trust, but for the installed release. A hook runs before Helm changes any object, so it
cannot mount those that only the new values create.
*/}}
{{- define "quipu.installedTrust" -}}
{{- $name := include "quipu.name" . -}}
{{- $security := .Values.security -}}
{{- if lookup "v1" "Service" .Release.Namespace $name -}}
{{- with lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-trust" $name) -}}
{{ ternary "bundle" "secret" (hasKey (default dict .data) "ca.crt") }}
{{- end -}}
{{- else if not (or $security.insecure (and (eq $security.tls "optional") (eq $security.authorize "log"))) -}}
{{- /* Without access to Kubernetes, only the values show that a cluster is being secured. */ -}}
secret
{{- end -}}
{{- end -}}

{{/*
A hook that asks the cluster. It takes the root, a name, the hook and a result of quipu.trust. The
hooks before-shrink and before-rollback fail if a member would lose its pod, and the others unless the
cluster is healthy. The brokers can run an older release than the hook.
*/}}
{{- define "quipu.statusPod" -}}
{{- $name := index . 1 -}}
{{- $hook := index . 2 -}}
{{- $trust := index . 3 -}}
{{- $countsPods := has $name (list "before-shrink" "before-rollback") -}}
{{- with index . 0 -}}
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "quipu.name" . }}-{{ $name }}
  labels:
    app.kubernetes.io/managed-by: {{ .Release.Service }}
    {{ include "quipu.chartLabel" . }}
  annotations:
    helm.sh/hook: {{ $hook }}
    {{- /* `helm test --logs` reads the pod after its end. */}}
    helm.sh/hook-delete-policy: before-hook-creation{{ if ne $hook "test" }},hook-succeeded{{ end }}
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
    seccompProfile:
      type: RuntimeDefault
  containers:
    - name: status
      image: {{ include "quipu.image" . }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      {{- if $countsPods }}
      args: [cluster, nodes, --broker, "{{ include "quipu.name" . }}:9093", --timeout, "15"]
      {{- else }}
      args: [cluster, status, --broker, "{{ include "quipu.name" . }}:9093"{{ if eq $hook "pre-upgrade" }}, --wait, 2m{{ end }}]
      {{- end }}
      terminationMessagePolicy: FallbackToLogsOnError
      {{- with .Values.hookResources }}
      resources: {{- toYaml . | nindent 8 }}
      {{- else }}
      resources:
        requests: {cpu: 50m, memory: 64Mi}
        limits: {cpu: 500m, memory: 256Mi}
      {{- end }}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities:
          drop: [ALL]
  {{- if or $trust (ne $hook "test") }}
      env:
  {{- end }}
  {{- /* An older image would refuse these options, but ignores their variables. */}}
  {{- if $countsPods }}
        - name: QUIPU_NONE_FROM_POD
          value: {{ include "quipu.name" . }}-{{ add .Values.firstNodeId .Values.replicas }}.{{ include "quipu.domain" . }}
  {{- else if eq $hook "pre-upgrade" }}
        - name: QUIPU_IGNORE_BUCKET
          value: "true"
  {{- end }}
  {{- if $trust }}
        - name: QUIPU_CERTS_DIR
          value: /etc/quipu/certs
      volumeMounts:
        - name: certs
          mountPath: /etc/quipu/certs
          readOnly: true
  {{- $volumes := include "quipu.certsVolume" (list . $trust) | fromYamlArray }}
  {{- if eq $hook "pre-rollback" }}
  {{- /* A later revision can have removed the certificates, and the pod must start without them. */}}
  {{- range (first $volumes).projected.sources }}{{ $_ := set (first (values .)) "optional" true }}{{ end }}
  {{- end }}
  volumes: {{- toYaml $volumes | nindent 4 }}
  {{- end }}
{{- end }}
{{- end }}
