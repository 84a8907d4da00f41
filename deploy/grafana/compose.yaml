# Three brokers with Prometheus and Grafana, for trying out the dashboard and the alerts.
#   deploy/build-static && docker build -t quipu -f deploy/Dockerfile target/image
#   docker compose -f deploy/grafana/compose.yaml up -d
#   docker compose -f deploy/grafana/compose.yaml exec broker-1 /quipu bench produce
# Grafana is at http://localhost:3000, and the alerts are at http://localhost:9090/alerts.
#
# The brokers are insecure, so they publish no port. For a secure cluster, see ../compose.yaml and
# ../prometheus.yaml.
x-broker: &broker
  image: quipu
  read_only: true
  cap_drop: [ALL]
  restart: unless-stopped
  stop_grace_period: 60s

x-environment: &environment
  QUIPU_VOTERS: 1@broker-1:9093,2@broker-2:9093,3@broker-3:9093
  QUIPU_MEMORY: 256MiB
  QUIPU_INSECURE: "true"

services:
  broker-1:
    <<: *broker
    environment:
      <<: *environment
      QUIPU_NODE_ID: 1
      QUIPU_ADVERTISED_GRPC: broker-1:9093
      QUIPU_KAFKA_ADVERTISE: broker-1:9092
  broker-2:
    <<: *broker
    environment:
      <<: *environment
      QUIPU_NODE_ID: 2
      QUIPU_ADVERTISED_GRPC: broker-2:9093
      QUIPU_KAFKA_ADVERTISE: broker-2:9092
  broker-3:
    <<: *broker
    environment:
      <<: *environment
      QUIPU_NODE_ID: 3
      QUIPU_ADVERTISED_GRPC: broker-3:9093
      QUIPU_KAFKA_ADVERTISE: broker-3:9092
  prometheus:
    image: prom/prometheus:v2.53.0
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./prometheus.yaml:/etc/prometheus/prometheus.yml:ro
      - ../prometheus-rules.yaml:/etc/prometheus/prometheus-rules.yaml:ro
  grafana:
    image: grafana/grafana:11.1.0
    ports: ["127.0.0.1:3000:3000"]
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/quipu.json
    volumes:
      - ./datasource.yaml:/etc/grafana/provisioning/datasources/quipu.yaml:ro
      - ./dashboards.yaml:/etc/grafana/provisioning/dashboards/quipu.yaml:ro
      - ./quipu.json:/etc/grafana/dashboards/quipu.json:ro
