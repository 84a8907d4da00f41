{{- $offline := default dict .Values.offline }}
{{- $name := include "quipu.name" . }}
{{- /* An upgrade that reuses the values must not run the command again. */}}
{{- $hasRun := contains (include "quipu.offlineChecksum" .) (include "quipu.offlineHistory" .) }}
{{- if and .Release.IsUpgrade (not $hasRun) }}
{{- $claims := include "quipu.claims" . | fromJsonArray }}
{{- range $offline.pods }}
{{- $pod := printf "%s-%d" $name (int .) }}
---
# Runs one command on the volumes of a broker.
{{ include "quipu.hookPod" (dict "root" $ "name" (printf "%d-offline" (int .)) "events" "post-upgrade" "stays" true) }}
  # The scheduler starts this pod only when the broker's pod is gone, and that only after this one.
  affinity:
    podAntiAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: kubernetes.io/os
          labelSelector:
            matchLabels: {statefulset.kubernetes.io/pod-name: {{ $pod }}}
  containers:
    - name: command
      args:
        {{- range $offline.args }}
        - {{ toString . | quote }}
        {{- end }}
      {{- include "quipu.command" $ | nindent 6 }}
      resources: {{ toJson $.Values.resources }}
      {{- if include "quipu.trust" $ }}
      env:
        - {name: QUIPU_CERTS_DIR, value: /etc/quipu/certs}
      {{- end }}
      volumeMounts:
        {{- range $claims }}
        - {name: {{ quote .name }}, mountPath: {{ .mountPath }}}
        {{- end }}
        {{- if include "quipu.trust" $ }}
        - {name: certs, mountPath: /etc/quipu/certs, readOnly: true}
        {{- end }}
  volumes:
    {{- range $claims }}
    - name: {{ quote .name }}
      persistentVolumeClaim: {claimName: {{ .name }}-{{ $pod }}}
    {{- end }}
    {{- with include "quipu.trust" $ }}
    {{- include "quipu.certsVolume" (list $ .) | nindent 4 }}
    {{- end }}
{{- end }}
{{- end }}
