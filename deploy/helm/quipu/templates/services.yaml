# Gives each broker its own DNS name, even before it is ready. At the first start, the brokers must
# reach each other to become ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "quipu.name" . }}-nodes
  labels: {{- include "quipu.labels" . | nindent 4 }}
spec:
  clusterIP: None
  {{- include "quipu.ipFamilies" . }}
  publishNotReadyAddresses: true
  selector: {{- include "quipu.selector" . | nindent 4 }}
  ports:
    - name: kafka
      port: 9092
      targetPort: kafka
    - name: grpc
      port: 9093
      targetPort: grpc
    - name: http
      port: 9094
      targetPort: http
---
# The bootstrap address for clients. It leads to any ready broker, which returns the names of all
# brokers.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "quipu.name" . }}
  labels: {{- include "quipu.labels" . | nindent 4 }}
spec:
  {{- include "quipu.ipFamilies" . }}
  selector: {{- include "quipu.selector" . | nindent 4 }}
  ports:
    - name: kafka
      port: 9092
      targetPort: kafka
    - name: grpc
      port: 9093
      targetPort: grpc
      {{- if .Values.security.insecure }}
      appProtocol: kubernetes.io/h2c
      {{- end }}
    # With the name `http`, the ServiceMonitor would scrape each broker twice.
    - name: console
      port: 9094
      targetPort: http
    {{- if (.Values.sqs).enabled }}
    - name: sqs
      port: 9324
      targetPort: sqs
    {{- end }}
    {{- if (.Values.amqp).enabled }}
    - name: amqp
      port: 5672
      targetPort: amqp
    {{- end }}
    {{- if (.Values.redis).enabled }}
    - name: redis
      port: 6379
      targetPort: redis
    {{- end }}
    {{- if (.Values.schemaRegistry).enabled }}
    - name: schemas
      port: 8081
      targetPort: schemas
    {{- end }}
