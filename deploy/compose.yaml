# Three brokers on one machine, for trying out a cluster. This does not protect data, because all
# brokers share the machine.
#   deploy/build-static && docker build -t quipu -f deploy/Dockerfile target/image
#   docker compose -f deploy/compose.yaml up -d
#   docker compose -f deploy/compose.yaml exec broker-1 /quipu cluster status
#
# Containers in the network `quipu` use the INSIDE listeners, such as broker-1:9092 for Kafka and
# broker-1:9093 for gRPC:
#   docker compose -f deploy/compose.yaml run --rm admin topic list
# Clients on the host use the OUTSIDE listeners, such as 127.0.0.1:19092 and 127.0.0.1:19093. Other
# machines cannot reach these ports.
x-container: &container
  image: quipu
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-broker: &broker
  <<: *container
  depends_on:
    admin: {condition: service_completed_successfully}
  # Restart a broker that was killed or whose disk failed, but not one that was stopped manually.
  restart: unless-stopped
  # After SIGTERM, the broker transfers its leaderships, completes requests in flight and writes a
  # checkpoint.
  stop_grace_period: 60s
  ulimits:
    nofile: 65536
  # This only checks that the broker responds. For the health of the cluster, use `quipu cluster
  # status`.
  healthcheck:
    test: ["CMD", "/quipu", "topic", "list", "--broker", "localhost:9093"]
    interval: 5s
    timeout: 5s
    retries: 6
    start_period: 60s

x-environment: &environment
  QUIPU_VOTERS: 1@broker-1:9093,2@broker-2:9093,3@broker-3:9093
  QUIPU_KAFKA_LISTEN: INSIDE://0.0.0.0:9092,OUTSIDE://0.0.0.0:19092
  # The first listener also carries the traffic between the brokers.
  QUIPU_GRPC_LISTEN: INSIDE://0.0.0.0:9093,OUTSIDE://0.0.0.0:19093
  QUIPU_MEMORY: 256MiB
  # The broker, its health check and commands in its container use this certificate.
  QUIPU_CERTS_DIR: /etc/quipu/certs

services:
  # Creates the certificates at the first start, and exits. Only this service has the key of the CA.
  # The brokers share a machine, so they also share a certificate.
  admin:
    <<: *container
    command: cert init /certs --if-missing --node localhost,broker-1,broker-2,broker-3
    environment:
      QUIPU_BROKER: broker-1:9093,broker-2:9093,broker-3:9093
      QUIPU_CERTS_DIR: /certs/users/admin
    volumes: ["ca:/certs", "node-certs:/certs/nodes/localhost"]
  broker-1:
    <<: *broker
    environment:
      <<: *environment
      QUIPU_NODE_ID: 1
      QUIPU_ADVERTISED_GRPC: INSIDE://broker-1:9093,OUTSIDE://127.0.0.1:19093
      QUIPU_KAFKA_ADVERTISE: INSIDE://broker-1:9092,OUTSIDE://127.0.0.1:19092
    ports: ["127.0.0.1:19092:19092", "127.0.0.1:19093:19093"]
    volumes: ["data-1:/var/lib/quipu", "node-certs:/etc/quipu/certs:ro"]
  broker-2:
    <<: *broker
    environment:
      <<: *environment
      QUIPU_NODE_ID: 2
      QUIPU_ADVERTISED_GRPC: INSIDE://broker-2:9093,OUTSIDE://127.0.0.1:19193
      QUIPU_KAFKA_ADVERTISE: INSIDE://broker-2:9092,OUTSIDE://127.0.0.1:19192
    ports: ["127.0.0.1:19192:19092", "127.0.0.1:19193:19093"]
    volumes: ["data-2:/var/lib/quipu", "node-certs:/etc/quipu/certs:ro"]
  broker-3:
    <<: *broker
    environment:
      <<: *environment
      QUIPU_NODE_ID: 3
      QUIPU_ADVERTISED_GRPC: INSIDE://broker-3:9093,OUTSIDE://127.0.0.1:19293
      QUIPU_KAFKA_ADVERTISE: INSIDE://broker-3:9092,OUTSIDE://127.0.0.1:19292
    ports: ["127.0.0.1:19292:19092", "127.0.0.1:19293:19093"]
    volumes: ["data-3:/var/lib/quipu", "node-certs:/etc/quipu/certs:ro"]

volumes:
  ca:
  node-certs:
  data-1:
  data-2:
  data-3:

networks:
  default:
    name: quipu
