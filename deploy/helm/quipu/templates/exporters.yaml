{{- range $exporter := .Values.exporters }}
{{- with $ }}
{{- $name := include "quipu.name" . }}
{{- $trust := include "quipu.trust" . }}
{{- $labels := dict "app.kubernetes.io/name" "quipu-export" "app.kubernetes.io/instance" .Release.Name "app.kubernetes.io/component" $exporter.name }}
---
# Two exporters can write to one place, so a rollout needs no pause. The labels differ from those of
# the brokers, so that no Service selects the pod.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-export-{{ $exporter.name }}
  labels:
    app.kubernetes.io/managed-by: {{ .Release.Service }}
    {{ include "quipu.chartLabel" . }}
spec:
  replicas: 1
  selector:
    matchLabels: {{ toJson $labels }}
  template:
    metadata:
      labels: {{ merge (dict) $labels (default dict $exporter.podLabels) | toJson }}
    spec:
      {{- with $exporter.serviceAccountName }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      automountServiceAccountToken: false
      enableServiceLinks: false
      # The first process of a container ignores SIGTERM, and a kill is safe.
      terminationGracePeriodSeconds: 1
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      securityContext:
        {{- include "quipu.user" . | nindent 8 }}
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: export
          image: {{ include "quipu.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: {{ concat (list "export" "--follow" "--group" (printf "quipu-export-%s" $exporter.name)) (toStrings $exporter.args) | toJson }}
          env:
            - {name: QUIPU_BROKER, value: "{{ $name }}:9093"}
            {{- if $trust }}
            - {name: QUIPU_TLS_CA, value: /etc/quipu/trust/ca.crt}
            {{- end }}
          {{- with $exporter.envSecret }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          {{- with $exporter.resources }}
          resources: {{- toYaml . | nindent 12 }}
          {{- else }}
          resources:
            requests: {cpu: 500m, memory: 512Mi}
            limits: {cpu: 2, memory: 2Gi}
          {{- end }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          {{- $mounts := default list $exporter.volumeMounts }}
          {{- $volumes := default list $exporter.volumes }}
          {{- if $trust }}
          {{- $items := list (dict "key" "ca.crt" "path" "ca.crt") }}
          {{- $source := ternary (dict "secret" (dict "secretName" (printf "%s-node" $name) "items" $items)) (dict "configMap" (dict "name" (printf "%s-trust" $name) "items" $items)) (eq $trust "secret") }}
          {{- $volumes = append $volumes (set $source "name" "trust") }}
          {{- $mounts = append $mounts (dict "name" "trust" "mountPath" "/etc/quipu/trust" "readOnly" true) }}
          {{- end }}
          {{- with $exporter.filesSecret }}
          {{- $volumes = append $volumes (dict "name" "files" "secret" (dict "secretName" . "defaultMode" 288)) }}
          {{- $mounts = append $mounts (dict "name" "files" "mountPath" "/etc/quipu/export" "readOnly" true) }}
          {{- end }}
          volumeMounts: {{ toJson $mounts }}
      volumes: {{ toJson $volumes }}
{{- end }}
{{- end }}
