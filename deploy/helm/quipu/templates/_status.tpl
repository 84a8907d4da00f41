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
The addresses of the pods that these values have. For some seconds, the Service still leads to a
removed node, which lists itself as a member.
*/}}
{{- define "quipu.stayingPods" -}}
{{- range $index, $number := include "quipu.ordinals" . | splitList " " -}}
{{ if $index }},{{ end }}{{ include "quipu.name" $ }}-{{ $number }}.{{ include "quipu.domain" $ }}:9093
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
{{- /* `helm test --logs` reads the pod after its end. */ -}}
{{ include "quipu.hookPod" (dict "root" . "name" $name "events" $hook "stays" (eq $hook "test")) }}
  containers:
    - name: status
      {{- include "quipu.command" . | nindent 6 }}
      {{- include "quipu.hookResources" . | nindent 6 }}
      {{- if $countsPods }}
      args: [cluster, nodes, --broker, "{{ include "quipu.stayingPods" . }}", --timeout, "15"]
      {{- else if eq $hook "pre-upgrade" }}
      args: [cluster, status, --broker, "{{ include "quipu.stayingPods" . }}", --wait, 2m]
      {{- else }}
      args: [cluster, status, --broker, "{{ include "quipu.name" . }}:9093"]
      {{- end }}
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
