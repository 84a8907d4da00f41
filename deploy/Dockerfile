# The image of a broker. It contains the two static programs and CA roots, but no shell.
#
# Build the image:
#   deploy/build-static && docker build -t quipu -f deploy/Dockerfile target/image
# With `--build-arg QUIPU_BUILD_COMMIT=HASH`, a label names the commit. The program finds its commit
# with git, or in a variable of that name.
# Create the certificates and run a single node, which does not get the volume with the CA's key:
#   docker run --rm -v quipu-ca:/certs -v quipu-node:/certs/nodes/localhost \
#     quipu cert init /certs --node localhost
#   docker run -d --stop-timeout 60 -v quipu-data:/var/lib/quipu -v quipu-node:/etc/quipu/certs:ro \
#     -e QUIPU_CERTS_DIR=/etc/quipu/certs quipu server --node-id 1
# Run a client command:
#   docker exec CONTAINER /quipu topic list
#
# There is no HEALTHCHECK, because the right check depends on the environment. See
# deploy/compose.yaml and deploy/helm/quipu.
FROM scratch
ARG QUIPU_BUILD_COMMIT=""
LABEL org.opencontainers.image.title="Quipu" \
      org.opencontainers.image.version="0.7.0" \
      org.opencontainers.image.revision="$QUIPU_BUILD_COMMIT"
COPY quipu quipu-export /
COPY licenses /usr/share/doc/quipu
# The roots verify the servers of webhooks, token issuers and object stores.
COPY ca-certificates.crt /etc/ssl/certs/ca-certificates.crt
# `quipu demo` keeps its data here.
COPY --chown=65532:65532 data /tmp
# A new volume that is mounted on one of these empty directories inherits its owner.
COPY --chown=65532:65532 data /var/lib/quipu
COPY --chown=65532:65532 data /certs
COPY --chown=65532:65532 data /certs/nodes
COPY --chown=65532:65532 data /certs/nodes/localhost
USER 65532:65532
ENV QUIPU_DATA_DIR=/var/lib/quipu
VOLUME /var/lib/quipu
# The ports for Kafka clients, for gRPC (other clients and brokers), and for HTTP (metrics and
# health).
EXPOSE 9092 9093 9094
# On SIGTERM, the broker transfers its leaderships, completes requests in flight, writes a
# checkpoint and exits with status 0.
STOPSIGNAL SIGTERM
ENTRYPOINT ["/quipu"]
CMD ["server"]
