{{/* Refuses the combinations of values that values.schema.json cannot explain. */}}
{{- define "quipu.validate" -}}
{{- if and (not .Values.join) (lt (int .Values.replicas) (int .Values.voters)) -}}
{{- fail (printf "replicas (%d) must be at least voters (%d): the first start waits for all of those" (int .Values.replicas) (int .Values.voters)) -}}
{{- end -}}
{{- if gt (add .Values.firstNodeId .Values.replicas) 1000 -}}
{{- fail "firstNodeId and replicas give a pod the number 1000 or more, but a broker that rejoins with an empty disk takes such an id: use a lower firstNodeId" -}}
{{- end -}}
{{- if and (eq (len (default list .Values.ipFamilies)) 2) (not (hasSuffix "DualStack" (default "" .Values.ipFamilyPolicy))) -}}
{{- fail "two ipFamilies need the ipFamilyPolicy PreferDualStack or RequireDualStack" -}}
{{- end -}}
{{- if and .Values.clusterReleases (not (has .Release.Name .Values.clusterReleases)) -}}
{{- fail (printf "clusterReleases lacks %s, so its pods would have no disruption budget: list all releases of the cluster" .Release.Name) -}}
{{- end -}}
{{- include "quipu.validateUpkeep" . -}}
{{- include "quipu.validateVolumes" . -}}
{{- include "quipu.validateBucket" . -}}
{{- range $label, $_ := include "quipu.labels" . | fromYaml -}}
{{- if hasKey (default dict $.Values.podLabels) $label -}}
{{- fail (printf "%s in podLabels would replace a label of the chart: remove it" $label) -}}
{{- end -}}
{{- end -}}
{{- if include "quipu.externalListeners" . | fromJson -}}
{{- include "quipu.validateHosts" . -}}
{{- include "quipu.validatePorts" . -}}
{{- include "quipu.validateProtocols" . -}}
{{- range .Values.extraEnv -}}
{{- if regexMatch "^QUIPU_(CONFIG|(KAFKA|GRPC)_LISTEN|KAFKA_ADVERTISE|ADVERTISED_GRPC|LISTENER_(SECURITY|CERTS))$" .name -}}
{{- fail (printf "%s in extraEnv would replace the listeners of `external`: remove it" .name) -}}
{{- end -}}
{{- end -}}
{{- else if or (.Values.external).hostPattern (.Values.external).hosts (.Values.external).tlsSecret -}}
{{- fail "`external` has hosts or a tlsSecret, but no listener: set external.kafka.enabled or external.grpc.enabled" -}}
{{- end -}}
{{- end -}}

{{- define "quipu.validateUpkeep" -}}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "quipu.name" .) -}}
{{- $before := int (dig "metadata" "annotations" "quipu/replicas" 0 $installed) -}}
{{- if and (eq (int (dig "spec" "replicas" 1 $installed)) 0) (lt (int .Values.replicas) $before) -}}
{{- fail (printf "no broker runs that could confirm the removal of pods: start the cluster with replicas=%d, and lower the value afterwards" $before) -}}
{{- end -}}
{{- $offline := default dict .Values.offline -}}
{{- if ne (empty $offline.pods) (empty $offline.args) -}}
{{- fail "offline.pods and offline.args belong together: set both, or make both empty" -}}
{{- end -}}
{{- range $offline.pods -}}
{{- if not (has (toString (int .)) (include "quipu.ordinals" $ | splitList " ")) -}}
{{- fail (printf "offline.pods has %d, but the release has no such pod: give the number at the end of its name" (int .)) -}}
{{- end -}}
{{- end -}}
{{- if and .Values.security.insecure (or (.Values.apply).users (.Values.apply).acls) -}}
{{- fail "apply.users and apply.acls need a secure cluster: remove them, or security.insecure" -}}
{{- end -}}
{{- end -}}

{{- define "quipu.validateHosts" -}}
{{- $external := .Values.external -}}
{{- if eq (empty $external.hostPattern) (empty $external.hosts) -}}
{{- fail "set either external.hostPattern or external.hosts: each broker must advertise a host that clients can reach" -}}
{{- end -}}
{{- if and $external.hosts (lt (len $external.hosts) (int .Values.replicas)) -}}
{{- fail (printf "external.hosts has %d entries for %d replicas: give one host for each pod" (len $external.hosts) (int .Values.replicas)) -}}
{{- end -}}
{{- $seen := list -}}
{{- range include "quipu.ordinals" . | splitList " " -}}
{{- $host := include "quipu.externalHost" (list $ .) | lower -}}
{{- $isName := regexMatch "^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$" $host -}}
{{- $isIPv6 := regexMatch "^[0-9a-f]*:[0-9a-f]*:[0-9a-f:.]*$" $host -}}
{{- if or (not (or $isName $isIPv6)) (has $host (list "0.0.0.0" "::")) -}}
{{- fail (printf "clients cannot connect to the external host %q: give a DNS name or an IP address, without a port or brackets" $host) -}}
{{- end -}}
{{- if and (has $host $seen) (ne (default "" $external.type) "NodePort") -}}
{{- fail (printf "two load balancers cannot share the host %s: put {id} into external.hostPattern, or list different external.hosts" $host) -}}
{{- end -}}
{{- $seen = append $seen $host -}}
{{- end -}}
{{- end -}}

{{- define "quipu.validatePorts" -}}
{{- $listeners := include "quipu.externalListeners" . | fromJson -}}
{{- $nodePorts := eq (default "" .Values.external.type) "NodePort" -}}
{{- if and $nodePorts (or .Values.external.loadBalancerSourceRanges .Values.external.loadBalancerClass) -}}
{{- fail "external.loadBalancerSourceRanges and external.loadBalancerClass need external.type=LoadBalancer" -}}
{{- end -}}
{{- range $api, $listener := $listeners -}}
{{- if and $nodePorts (not $listener.firstNodePort) -}}
{{- fail (printf "external.type=NodePort needs external.%s.firstNodePort, because the brokers advertise their ports" $api) -}}
{{- else if and (not $nodePorts) $listener.firstNodePort -}}
{{- fail (printf "external.%s.firstNodePort needs external.type=NodePort" $api) -}}
{{- else if gt (add $listener.firstNodePort $.Values.replicas) 65536 -}}
{{- fail (printf "external.%s.firstNodePort is too high: the port of the last pod would exceed 65535" $api) -}}
{{- end -}}
{{- end -}}
{{- if and $listeners.kafka $listeners.grpc -}}
{{- if eq (int $listeners.kafka.port) (int $listeners.grpc.port) -}}
{{- fail "external.kafka.port and external.grpc.port must differ" -}}
{{- end -}}
{{- $distance := sub $listeners.kafka.firstNodePort $listeners.grpc.firstNodePort -}}
{{- if and $nodePorts (lt (max $distance (sub 0 $distance)) (int .Values.replicas)) -}}
{{- fail (printf "the node ports of Kafka and gRPC overlap: the two firstNodePort values must differ by at least %d" (int .Values.replicas)) -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{- define "quipu.validateProtocols" -}}
{{- $secretIsUsed := false -}}
{{- range $api, $listener := include "quipu.externalListeners" . | fromJson -}}
{{- if and $.Values.security.insecure (ne (default "" $listener.protocol) "PLAINTEXT") -}}
{{- fail (printf "with security.insecure, everyone who reaches the external Services may do everything: remove it, or accept this with external.%s.protocol=PLAINTEXT" $api) -}}
{{- end -}}
{{- $secretIsUsed = or $secretIsUsed $listener.ownCertificate -}}
{{- end -}}
{{- if and .Values.external.tlsSecret (not $secretIsUsed) -}}
{{- fail "external.tlsSecret is set, but no external listener uses TLS" -}}
{{- end -}}
{{- end -}}

{{- define "quipu.validateBucket" -}}
{{- if and (.Values.serviceAccount).name (.Values.serviceAccount).annotations -}}
{{- fail "set either serviceAccount.name or serviceAccount.annotations: the chart does not change an existing service account" -}}
{{- end -}}
{{- $url := default "" (.Values.bucket).url -}}
{{- if hasPrefix "/" $url -}}
{{- $isMounted := false -}}
{{- range .Values.extraVolumeMounts -}}
{{- $isMounted = or $isMounted (hasPrefix (printf "%s/" (clean .mountPath)) (printf "%s/" (clean $url))) -}}
{{- end -}}
{{- if not $isMounted -}}
{{- fail (printf "the bucket %s needs a volume that all brokers share: add one to extraVolumes and extraVolumeMounts" $url) -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{- define "quipu.validateVolumes" -}}
{{- $names := list "certs" "listeners" "external-certs" -}}
{{- $paths := list "/etc/quipu/certs" "/etc/quipu/listeners" "/etc/quipu/external-certs" -}}
{{- if (.Values.bucket).keySecret -}}
{{- $names = append $names "bucket-key" -}}
{{- $paths = append $paths "/etc/quipu/bucket-key" -}}
{{- end -}}
{{- $claims := include "quipu.claims" . | fromJsonArray -}}
{{- range concat $claims (default list .Values.extraVolumes) -}}
{{- if has .name $names -}}
{{- fail (printf "the volume name %s is already in use: choose another in extraVolumes or persistence.extraData" .name) -}}
{{- end -}}
{{- $names = append $names .name -}}
{{- end -}}
{{- range concat $claims (default list .Values.extraVolumeMounts) -}}
{{- if has (clean .mountPath) $paths -}}
{{- fail (printf "%s is already a mount path: choose another in extraVolumeMounts" .mountPath) -}}
{{- end -}}
{{- $paths = append $paths (clean .mountPath) -}}
{{- end -}}
{{- $extra := dict -}}
{{- range .Values.extraVolumes }}{{ $_ := set $extra .name true }}{{ end -}}
{{- range .Values.extraVolumeMounts -}}
{{- if not (hasKey $extra .name) -}}
{{- fail (printf "extraVolumeMounts names the volume %s, which is not in extraVolumes" .name) -}}
{{- end -}}
{{- end -}}
{{- if and (.Values.persistence.wal).storageClassName (not .Values.persistence.wal.enabled) -}}
{{- fail "persistence.wal.storageClassName needs persistence.wal.enabled" -}}
{{- end -}}
{{- end -}}
