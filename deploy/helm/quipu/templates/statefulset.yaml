{{- include "quipu.validate" . }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "quipu.name" . }}
  labels: {{- include "quipu.labels" . | nindent 4 }}
  annotations:
    # before-upgrade.yaml compares this value to find out whether an upgrade restarts the pods.
    checksum/pods: {{ include "quipu.podChecksum" . | quote }}
    checksum/offline: {{ append (include "quipu.offlineHistory" . | splitList " ") (include "quipu.offlineChecksum" .) | compact | uniq | join " " | quote }}
    # The number of brokers, also while they are stopped.
    quipu/replicas: {{ int .Values.replicas | quote }}
spec:
  serviceName: {{ include "quipu.name" . }}-nodes
  replicas: {{ if .Values.stopped }}0{{ else }}{{ .Values.replicas }}{{ end }}
  # The number of a pod is its first node id, and node ids start at 1.
  ordinals:
    start: {{ int .Values.firstNodeId }}
  # The first start needs all voters at the same time. Updates still restart one pod after the
  # other, and rollout-guard.yaml checks that none is down.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
    # Without this field, a pod that is deleted before its turn returns with the old version.
    rollingUpdate: {partition: 0}
  # The time for which a broker must be ready before the next one is restarted.
  minReadySeconds: 10
  selector:
    matchLabels: {{- include "quipu.selector" . | nindent 6 }}
  template: {{- include "quipu.podTemplate" . }}
  volumeClaimTemplates:
    {{- range include "quipu.claims" . | fromJsonArray }}
    - metadata:
        name: {{ quote .name }}
        labels: {{- include "quipu.selector" $ | nindent 10 }}
        {{- with $.Values.persistence.annotations }}
        annotations: {{ toJson . }}
        {{- end }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .storageClassName }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .size }}
    {{- end }}

{{- define "quipu.podTemplate" }}
{{- $external := include "quipu.externalListeners" . | fromJson }}
{{- $claims := include "quipu.claims" . | fromJsonArray }}
{{- $bucket := default dict .Values.bucket }}
    metadata:
      labels: {{- include "quipu.labels" . | nindent 8 }}
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        kubectl.kubernetes.io/default-container: quipu
        {{- /* Annotations cannot carry the CA and the login that a secure broker needs. */}}
        {{- if .Values.security.insecure }}
        prometheus.io/scrape: "true"
        prometheus.io/port: "9094"
        prometheus.io/path: /metrics
        prometheus.io/scheme: http
        {{- end }}
        {{- if $external }}
        # A broker reads its listeners only at the start, so a change must restart it.
        checksum/listeners: {{ list (include "quipu.listenerSettings" (list . (toString (int .Values.firstNodeId)))) .Values.external.hosts | toJson | sha256sum | quote }}
        {{- end }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- if or (.Values.serviceAccount).name (.Values.serviceAccount).annotations }}
      serviceAccountName: {{ default (include "quipu.name" .) .Values.serviceAccount.name | quote }}
      {{- end }}
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ int .Values.terminationGracePeriodSeconds }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      securityContext:
        {{- include "quipu.user" . | nindent 8 }}
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      affinity:
        podAntiAffinity:
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {{- include "quipu.clusterSelector" . | nindent 16 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector: {{- include "quipu.clusterSelector" . | nindent 18 }}
          {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: {{ .Values.zoneSkew }}
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {{- include "quipu.clusterSelector" . | nindent 12 }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.initContainers }}
      initContainers: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: quipu
          terminationMessagePolicy: FallbackToLogsOnError
          image: {{ include "quipu.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - server
            {{- if gt (len $claims) 1 }}
            # QUIPU_DATA_DIR takes only one directory.
            {{- range $claims }}
            - {{ .flag }}={{ .directory }}
            {{- end }}
            {{- end }}
          env: {{- include "quipu.environment" . | nindent 12 }}
          {{- with $bucket.credentialsSecret }}
          envFrom:
            - secretRef:
                name: {{ quote . }}
          {{- end }}
          ports:
            - name: kafka
              containerPort: 9092
            - name: grpc
              containerPort: 9093
            - name: http
              containerPort: 9094
            {{- if (.Values.sqs).enabled }}
            - name: sqs
              containerPort: 9324
            {{- end }}
            {{- if (.Values.amqp).enabled }}
            - name: amqp
              containerPort: 5672
            {{- end }}
            {{- if (.Values.redis).enabled }}
            - name: redis
              containerPort: 6379
            {{- end }}
            {{- if (.Values.schemaRegistry).enabled }}
            - name: schemas
              containerPort: 8081
            {{- end }}
            {{- range $api, $listener := $external }}
            - name: {{ $api }}-external
              containerPort: {{ int $listener.containerPort }}
            {{- end }}
          # /healthz answers while the node opens its data. An image before 0.6 may need minutes.
          startupProbe: {{- include "quipu.probe" (list . "startup" "/healthz" (dict "periodSeconds" 2 "timeoutSeconds" 2 "failureThreshold" 150)) | nindent 12 }}
          # Checks that the process responds and that its disk accepts writes. It does not check the
          # cluster, because a restart would not help.
          livenessProbe: {{- include "quipu.probe" (list . "liveness" "/healthz" (dict "periodSeconds" 10 "timeoutSeconds" 5 "failureThreshold" 6)) | nindent 12 }}
          # Checks that the node is a member and has caught up. A node that replaces a lost disk can
          # need hours for that, so no probe that restarts the pod may use /readyz.
          readinessProbe: {{- include "quipu.probe" (list . "readiness" "/readyz" (dict "periodSeconds" 5 "timeoutSeconds" 3 "failureThreshold" 2)) | nindent 12 }}
          lifecycle:
            # The pod first leaves the services, so that new clients use other brokers. SIGTERM then
            # transfers the leaderships and completes requests.
            preStop:
              sleep:
                seconds: {{ .Values.preStopSleepSeconds }}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            {{- range $claims }}
            - name: {{ quote .name }}
              mountPath: {{ .mountPath }}
            {{- end }}
            {{- if not .Values.security.insecure }}
            - name: certs
              mountPath: /etc/quipu/certs
              readOnly: true
            {{- end }}
            {{- if $external }}
            - name: listeners
              mountPath: /etc/quipu/listeners
              readOnly: true
            {{- end }}
            {{- if (.Values.external).tlsSecret }}
            - name: external-certs
              mountPath: /etc/quipu/external-certs
              readOnly: true
            {{- end }}
            {{- if $bucket.keySecret }}
            - name: bucket-key
              mountPath: /etc/quipu/bucket-key
              readOnly: true
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      {{- if or (not .Values.security.insecure) $external $bucket.keySecret .Values.extraVolumes }}
      volumes:
        {{- if not .Values.security.insecure }}
        {{- include "quipu.certsVolume" (list . (include "quipu.trust" .)) | nindent 8 }}
        {{- end }}
        {{- if $external }}
        - name: listeners
          configMap:
            name: {{ include "quipu.name" . }}-listeners
        {{- end }}
        {{- with (.Values.external).tlsSecret }}
        - name: external-certs
          secret:
            secretName: {{ quote . }}
            # 0440: the broker refuses a key that others can read.
            defaultMode: 288
        {{- end }}
        {{- with $bucket.keySecret }}
        - name: bucket-key
          secret:
            secretName: {{ quote . }}
            defaultMode: 288
            items:
              - {key: bucket.key, path: bucket.key}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- end }}
{{- end }}
