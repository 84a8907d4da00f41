{{- define "quipu.name" -}}
{{- default .Release.Name .Values.nameOverride | trunc 40 | trimSuffix "-" -}}
{{- end -}}

{{- define "quipu.selector" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end -}}

{{/* The label selector for the brokers of all releases of the cluster. */}}
{{- define "quipu.clusterSelector" -}}
{{- with .Values.clusterReleases -}}
matchLabels:
  app.kubernetes.io/name: {{ $.Chart.Name }}
matchExpressions:
  - {key: app.kubernetes.io/instance, operator: In, values: {{ toJson . }}}
{{- else -}}
matchLabels: {{- include "quipu.selector" . | nindent 2 }}
{{- end -}}
{{- end -}}

{{/* Empty if the rack can have another source. The variable would override a configuration file. */}}
{{- define "quipu.rackIsZone" -}}
{{- $isZone := and (not .Values.rack) (ne (toString .Values.rackFromZone) "false") -}}
{{- range .Values.extraEnv -}}
{{- $isZone = and $isZone (not (has .name (list "QUIPU_RACK" "QUIPU_CONFIG"))) -}}
{{- end -}}
{{- if $isZone }}true{{ end -}}
{{- end -}}

{{- define "quipu.labels" -}}
{{ include "quipu.selector" . }}
app.kubernetes.io/version: {{ include "quipu.labelValue" .Chart.AppVersion }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{ include "quipu.chartLabel" . }}
{{- end -}}

{{- define "quipu.chartLabel" -}}
helm.sh/chart: {{ include "quipu.labelValue" (printf "%s-%s" .Chart.Name .Chart.Version) }}
{{- end -}}

{{/* A version can have a + and any length, and a label cannot. */}}
{{- define "quipu.labelValue" -}}
{{ regexReplaceAll "[^A-Za-z0-9._-]" . "_" | trunc 63 | trimAll "._-" | quote }}
{{- end -}}

{{/* Helm reads a tag of digits as a float, both from a file and from the stored release. */}}
{{- define "quipu.image" -}}
{{- $tag := .Values.image.tag -}}
{{- if or (kindIs "invalid" $tag) (eq (toString $tag) "") -}}
{{- $tag = replace "+" "_" .Chart.AppVersion -}}
{{- else if and (kindIs "float64" $tag) (eq $tag (floor $tag)) -}}
{{- if ge $tag 9007199254740992.0 -}}
{{- fail "image.tag was read as a number and has lost digits: quote it, or use --set-string" -}}
{{- end -}}
{{- $tag = int64 $tag -}}
{{- end -}}
{{ printf "%s:%v" .Values.image.repository $tag | quote }}
{{- end -}}

{{- define "quipu.user" -}}
runAsNonRoot: true
{{- if ne (toString .Values.fixedUser) "false" }}
runAsUser: 65532
runAsGroup: 65532
fsGroup: 65532
{{- end }}
{{- end -}}

{{/* The DNS domain of the pods: the name of a pod is POD.DOMAIN. */}}
{{- define "quipu.domain" -}}
{{ include "quipu.name" . }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{/* The host:port of each voter, as a JSON list. */}}
{{- define "quipu.founders" -}}
{{- $founders := list -}}
{{- range $i := untilStep (int .Values.firstNodeId) (int (add .Values.firstNodeId .Values.voters)) 1 -}}
{{- $founders = append $founders (printf "%s-%d.%s:9093" (include "quipu.name" $) $i (include "quipu.domain" $)) -}}
{{- end -}}
{{- $founders | toJson -}}
{{- end -}}

{{/*
The addresses at which a pod looks for its cluster. They do not depend on `replicas`, so scaling
restarts no pod. A Service leads only to ready pods, so the two pods after the voters are named too.
*/}}
{{- define "quipu.join" -}}
{{- $name := include "quipu.name" . -}}
{{- $addresses := splitList "," (default "" .Values.join) -}}
{{- if not .Values.join -}}
{{- range until (int (add .Values.voters 2)) -}}
{{- $addresses = append $addresses (printf "%s-%d.%s:9093" $name (add $.Values.firstNodeId .) (include "quipu.domain" $)) -}}
{{- end -}}
{{- end -}}
{{- range prepend (without (default list .Values.clusterReleases) .Release.Name) $name -}}
{{- $addresses = append $addresses (printf "%s.%s.svc.%s:9093" (trunc 40 . | trimSuffix "-") $.Release.Namespace $.Values.clusterDomain) -}}
{{- end -}}
{{- concat $addresses (default list .Values.peers) | compact | uniq | join "," -}}
{{- end -}}

{{- define "quipu.voters" -}}
{{- $voters := list -}}
{{- range $i, $address := include "quipu.founders" . | fromJsonArray -}}
{{- $voters = append $voters (printf "%d@%s" (add $.Values.firstNodeId $i) $address) -}}
{{- end -}}
{{- join "," $voters -}}
{{- end -}}

{{- define "quipu.scheme" -}}
{{ ternary "HTTP" "HTTPS" .Values.security.insecure }}
{{- end -}}

{{/* The common name that identifies brokers. Helm cannot add the URI that `quipu cert` uses. */}}
{{- define "quipu.nodeName" -}}
quipu-node
{{- end -}}

{{- define "quipu.podChecksum" -}}
{{ include "quipu.podTemplate" . | fromYaml | toJson | sha256sum }}
{{- end -}}

{{- define "quipu.offlineChecksum" -}}
{{ default dict .Values.offline | toJson | sha256sum | trunc 16 }}
{{- end -}}

{{/*
The checksums of the commands that have run since `offline` was last empty. After a failed command,
Helm reuses the one before it, which must not run again either.
*/}}
{{- define "quipu.offlineHistory" -}}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "quipu.name" .) -}}
{{- if (.Values.offline).args }}{{ dig "metadata" "annotations" "checksum/offline" "" $installed }}{{ end -}}
{{- end -}}

{{/* The DNS names of the Service NAME, as a JSON list. */}}
{{- define "quipu.serviceHosts" -}}
{{- $name := include "quipu.name" . -}}
{{- $service := printf "%s.%s" $name .Release.Namespace -}}
{{- list $name $service (printf "%s.svc" $service) (printf "%s.svc.%s" $service .Values.clusterDomain) | toJson -}}
{{- end -}}

{{/* A probe. It takes the root, the probe's name in the values, a path, and the default timing. */}}
{{- define "quipu.probe" -}}
{{- $root := index . 0 -}}
httpGet:
  path: {{ index . 2 }}
  port: http
  scheme: {{ include "quipu.scheme" $root }}
{{ mustMergeOverwrite (index . 3) (get (default dict $root.Values.probes) (index . 1) | default dict) | toYaml }}
{{- end -}}

{{/* The object that has ca.crt with these values: `bundle`, `secret`, or nothing without TLS. */}}
{{- define "quipu.trust" -}}
{{- if not .Values.security.insecure -}}
{{ ternary "secret" "bundle" (empty .Values.security.caBundle) }}
{{- end -}}
{{- end -}}

{{/*
The volume for QUIPU_CERTS_DIR. It takes the root and a result of quipu.trust, and never contains the
key of the CA.
*/}}
{{- define "quipu.certsVolume" -}}
{{- $name := include "quipu.name" (index . 0) -}}
- name: certs
  projected:
    # 0440: the pod reads the files through its fsGroup.
    defaultMode: 288
    sources:
      - secret:
          name: {{ $name }}-node
          items:
            - {key: tls.crt, path: node.crt}
            - {key: tls.key, path: node.key}
            {{- if eq (index . 1) "secret" }}
            - {key: ca.crt, path: ca.crt}
            {{- end }}
      - configMap:
          name: {{ $name }}-trust
{{- end -}}

{{/*
The persistent volumes of a pod, as a JSON list. `flag` is the option that takes `directory`. That is
a subdirectory, because some file systems create their own files in the root of the volume.
*/}}
{{- define "quipu.claims" -}}
{{- $persistence := .Values.persistence -}}
{{- $claims := list (dict "name" "data" "mountPath" "/var/lib/quipu" "flag" "--data-dir" "size" $persistence.size) -}}
{{- range $persistence.extraData -}}
{{- $claims = append $claims (merge (dict "mountPath" (printf "/mnt/quipu/%s" .name) "flag" "--data-dir") .) -}}
{{- end -}}
{{- if ($persistence.wal).enabled -}}
{{- $size := required "set persistence.wal.size" $persistence.wal.size -}}
{{- $claims = append $claims (merge (dict "name" "wal" "mountPath" "/mnt/quipu/wal" "flag" "--wal-dir" "size" $size) $persistence.wal) -}}
{{- end -}}
{{- range $claims -}}
{{- $_ := set . "directory" (printf "%s/data" .mountPath) -}}
{{- $_ := set . "storageClassName" (default $persistence.storageClassName .storageClassName) -}}
{{- end -}}
{{- toJson $claims -}}
{{- end -}}
