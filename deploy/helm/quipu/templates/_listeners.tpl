{{/*
`helm upgrade --reuse-values` passes the values of the installed chart, which can be older. The
templates therefore accept that `external`, `sqs` and the other optional values are missing.
*/}}

{{/* The numbers of the pods, separated by spaces. */}}
{{- define "quipu.ordinals" -}}
{{ untilStep (int .Values.firstNodeId) (int (add .Values.firstNodeId .Values.replicas)) 1 | join " " }}
{{- end -}}

{{/* The address on which all ports listen. On Linux, [::] also accepts IPv4. */}}
{{- define "quipu.anyAddress" -}}
{{- $dualStack := hasSuffix "DualStack" (default "" .Values.ipFamilyPolicy) -}}
{{ ternary "[::]" "0.0.0.0" (or $dualStack (has "IPv6" (default list .Values.ipFamilies))) }}
{{- end -}}

{{/* The fields that select the IP families of a Service. */}}
{{- define "quipu.ipFamilies" -}}
{{- with .Values.ipFamilyPolicy }}
  ipFamilyPolicy: {{ . }}
{{- end }}
{{- with .Values.ipFamilies }}
  ipFamilies: {{ toJson . }}
{{- end }}
{{- end -}}

{{/*
The enabled external listeners, as a JSON object with the keys `kafka` and `grpc`. Their names differ,
because the name selects the protocol and the certificate.
*/}}
{{- define "quipu.externalListeners" -}}
{{- $all := dict
  "kafka" (dict "name" "OUTSIDE" "containerPort" 19092 "port" 9092)
  "grpc" (dict "name" "OUTSIDE_GRPC" "containerPort" 19093 "port" 9093) -}}
{{- $external := default dict .Values.external -}}
{{- $enabled := dict -}}
{{- range $api, $defaults := $all -}}
{{- $values := default dict (get $external $api) -}}
{{- if $values.enabled -}}
{{- $protocol := default "" $values.protocol -}}
{{- $ownCertificate := and (not (empty $external.tlsSecret)) (not (hasSuffix "PLAINTEXT" $protocol)) -}}
{{- $_ := set $enabled $api (merge (dict "ownCertificate" $ownCertificate) $values $defaults) -}}
{{- end -}}
{{- end -}}
{{- toJson $enabled -}}
{{- end -}}

{{/* The external host of a pod. It takes the root and the number of the pod. */}}
{{- define "quipu.externalHost" -}}
{{- $values := (index . 0).Values -}}
{{- $ordinal := index . 1 -}}
{{- if $values.external.hosts -}}
{{ index $values.external.hosts (sub $ordinal $values.firstNodeId) }}
{{- else -}}
{{ replace "{id}" $ordinal $values.external.hostPattern }}
{{- end -}}
{{- end -}}

{{/* The port to which external clients connect. It takes the root, the pod's number and a listener. */}}
{{- define "quipu.externalPort" -}}
{{- $values := (index . 0).Values -}}
{{- $listener := index . 2 -}}
{{- if eq (default "" $values.external.type) "NodePort" -}}
{{ add $listener.firstNodePort (sub (index . 1) $values.firstNodeId) }}
{{- else -}}
{{ int $listener.port }}
{{- end -}}
{{- end -}}

{{/* The external HOST:PORT of a pod. It takes the same list as quipu.externalPort. */}}
{{- define "quipu.externalAddress" -}}
{{- $host := include "quipu.externalHost" . -}}
{{ ternary (printf "[%s]" $host) $host (contains ":" $host) }}:{{ include "quipu.externalPort" . }}
{{- end -}}

{{/* The listeners of a pod with external access, in TOML. It takes the root and the pod's number. */}}
{{- define "quipu.listenerSettings" -}}
{{- $root := index . 0 -}}
{{- $ordinal := index . 1 -}}
{{- $listeners := include "quipu.externalListeners" $root | fromJson -}}
{{- $any := include "quipu.anyAddress" $root -}}
{{- $pod := printf "%s-%s.%s" (include "quipu.name" $root) $ordinal (include "quipu.domain" $root) -}}
{{- $protocols := list -}}
{{- $certificates := list -}}
{{- range $api, $port := dict "kafka" 9092 "grpc" 9093 -}}
{{- $listen := printf "%s:%d" $any $port -}}
{{- $advertise := printf "%s:%d" $pod $port -}}
{{- with get $listeners $api -}}
{{- $listen = printf "INSIDE://%s,%s://%s:%d" $listen .name $any (int .containerPort) -}}
{{- $advertise = printf "INSIDE://%s,%s://%s" $advertise .name (include "quipu.externalAddress" (list $root $ordinal .)) -}}
{{- if .protocol }}{{ $protocols = append $protocols (printf "%s:%s" .name .protocol) }}{{ end -}}
{{- if .ownCertificate }}{{ $certificates = append $certificates (printf "%s:/etc/quipu/external-certs" .name) }}{{ end -}}
{{- end -}}
{{ $api }}_listen = {{ quote $listen }}
{{ ternary "kafka_advertise" "advertised_grpc" (eq $api "kafka") }} = {{ quote $advertise }}
{{ end -}}
{{- with $protocols -}}
listener_security = {{ join "," . | quote }}
{{ end -}}
{{- with $certificates -}}
listener_certs = {{ join "," . | quote }}
{{ end -}}
{{- end -}}
