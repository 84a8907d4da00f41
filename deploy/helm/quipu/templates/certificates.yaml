{{- if not .Values.security.insecure }}
{{- $name := include "quipu.name" . }}
{{- /* The wildcard covers the pods that are added later. */}}
{{- $hosts := concat (list (printf "*.%s" (include "quipu.domain" .)) "localhost") (include "quipu.serviceHosts" . | fromJsonArray) }}
{{- $addresses := list "127.0.0.1" "::1" }}
{{- range include "quipu.externalListeners" . | fromJson }}
{{- if not .ownCertificate }}
{{- include "quipu.validateHosts" $ }}
{{- range include "quipu.ordinals" $ | splitList " " }}
{{- $host := include "quipu.externalHost" (list $ .) }}
{{- if regexMatch "^[0-9.]+$|:" $host }}
{{- $addresses = append $addresses $host | uniq }}
{{- else }}
{{- $hosts = append $hosts $host | uniq }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-trust
  labels: {{- include "quipu.labels" . | nindent 4 }}
{{- if or .Values.security.caBundle .Values.security.crl }}
data:
  {{- with .Values.security.caBundle }}
  ca.crt: {{ . | quote }}
  {{- end }}
  {{- with .Values.security.crl }}
  crl.pem: {{ . | quote }}
  {{- end }}
{{- end }}
---
{{- if .Values.security.issuerRef }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-node
  labels: {{- include "quipu.labels" . | nindent 4 }}
spec:
  secretName: {{ $name }}-node
  issuerRef: {{ toJson .Values.security.issuerRef }}
  commonName: {{ include "quipu.nodeName" . }}
  dnsNames: {{ toJson $hosts }}
  ipAddresses: {{ toJson $addresses }}
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
{{- else }}
{{- /* Nothing renews these certificates between upgrades, so they are valid for ten years. */}}
{{- $days := 3650 }}
{{- $caSecret := default (printf "%s-ca" $name) .Values.security.caSecret }}
{{- $ca := lookup "v1" "Secret" .Release.Namespace $caSecret }}
{{- if $ca }}
{{- $ca = buildCustomCert (index $ca.data "tls.crt") (index $ca.data "tls.key") }}
{{- else if or .Values.join .Values.security.caSecret }}
{{- fail (printf "the Secret %s was not found: set security.caSecret to the Secret with the cluster's CA, or set security.issuerRef" $caSecret) }}
{{- else }}
{{- $ca = genCAWithKey $caSecret $days (genPrivateKey "ecdsa") }}
{{- end }}
{{- if not .Values.security.caSecret }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $caSecret }}
  labels: {{- include "quipu.labels" . | nindent 4 }}
  annotations:
    # Like the volumes, the CA outlives the release. Clients and other releases depend on it.
    helm.sh/resource-policy: keep
type: kubernetes.io/tls
data:
  tls.crt: {{ b64enc $ca.Cert }}
  tls.key: {{ b64enc $ca.Key }}
---
{{- end }}
{{- $node := genSignedCertWithKey (include "quipu.nodeName" .) $addresses $hosts $days $ca (genPrivateKey "ecdsa") }}
# Each upgrade renews this certificate. The brokers load it without a restart.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-node
  labels: {{- include "quipu.labels" . | nindent 4 }}
type: kubernetes.io/tls
data:
  ca.crt: {{ b64enc $ca.Cert }}
  tls.crt: {{ b64enc $node.Cert }}
  tls.key: {{ b64enc $node.Key }}
{{- end }}
{{- end }}
