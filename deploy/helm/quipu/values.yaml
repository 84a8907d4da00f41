# The image that deploy/Dockerfile builds, in a registry that the Kubernetes nodes can reach.
image:
  repository: quipu
  # If empty, the chart's appVersion is used. Give each build its own tag, because machines keep the
  # image that they have pulled for a tag. Quote a tag that looks like a number: YAML reads 1.10 as
  # 1.1, and 0123 as 83.
  tag: ""
  pullPolicy: IfNotPresent
# The Secrets for the registry, such as [{name: registry}]. All pods of the chart use them.
imagePullSecrets: []

# The number of brokers. If it is greater than `voters`, the other brokers join. Before you reduce
# it, remove the brokers of the last pods with `quipu cluster decommission`.
replicas: 3

# The number of brokers that form the cluster and vote on its metadata: 1, 3 or 5. Its only
# later change is from 1 to 3, after the cluster has grown to three brokers.
voters: 3

# The id of the first broker. The pods are NAME-1, NAME-2, … and their node ids 1, 2, …
firstNodeId: 1

# The addresses (host:port,…) of members of a running cluster that all brokers of this release join.
# `voters` is then ignored. firstNodeId must be greater than the pod numbers of the other releases.
join: ""

# If a cluster consists of several releases in one namespace, their names, such as [logs, logs-b].
# Give each release the same list. The first has one disruption budget for all brokers, and
# antiAffinity and zoneSkew apply to all of them.
clusterReleases: []

# Addresses (host:port) of pods of the cluster's other releases. Voters that have all lost their
# volumes find the cluster there, instead of forming a second one. They also ask the Services of
# clusterReleases, but those lead only to ready pods.
peers: []

# If true, a pod whose volumes are empty although the cluster knows its id joins under a new id (the
# old id + 1000) and takes over the replicas of the old id. If false, the cluster refuses the pod.
rejoin: true

# If true, all brokers of the release stop. Their volumes stay.
stopped: false

# Runs `quipu ARGS…` once on the volumes of some pods, while their brokers are stopped: see
# docs/operations/kubernetes.md.
offline:
  # The numbers of the pods, such as [2].
  pods: []
  args: []

# What a hook creates or changes after an installation and before each upgrade. It deletes nothing.
# The entries of topics, queues, acls and quotas have the keys of docs/apply.md.
apply:
  # Such as [{name: orders, partitions: 6, config: {retention.ms: 30d}}].
  topics: []
  queues: []
  # Each has a name and a passwordSecret, and can have roles. The Secret's key is `password`, or
  # passwordKey.
  users: []
  acls: []
  quotas: []

# Access from outside Kubernetes, through one Service for each pod: NAME-1-external, …
external:
  kafka:
    enabled: false
    # SSL (client certificate), SASL_SSL (password or token), SASL_PLAINTEXT or PLAINTEXT. If empty,
    # the listener behaves like the internal port. `security.insecure` needs PLAINTEXT.
    protocol: ""
    # The port of the Services. Load balancers are advertised with this port.
    port: 9092
    # With the type NodePort, the node port of the first pod. The other pods use the next ports.
    firstNodePort: 0
  # The same for gRPC, which does not have SASL_PLAINTEXT.
  grpc:
    enabled: false
    protocol: ""
    port: 9093
    firstNodePort: 0
  # LoadBalancer or NodePort.
  type: LoadBalancer
  # The host that each pod advertises, such as broker-{id}.example.com. {id} is the pod's number.
  hostPattern: ""
  # Instead of hostPattern, one DNS name or IP address for each pod, in the order of the pods.
  hosts: []
  # A Secret (tls.crt and tls.key) with a server certificate for all of these hosts. If empty, the
  # chart adds the hosts to the brokers' certificate.
  tlsSecret: ""
  # The annotations of the Services. In their values, {id} and {host} are replaced for each pod.
  annotations: {}
  # The fields of the Services with the same names.
  externalTrafficPolicy: ""
  loadBalancerClass: ""
  loadBalancerSourceRanges: []

# The SQS endpoint, on port 9324 of the Service NAME.
sqs:
  enabled: false

# AMQP 0-9-1, on port 5672 of the Service NAME.
amqp:
  enabled: false

# Redis Streams, on port 6379 of the Service NAME.
redis:
  enabled: false

# The REST API of the schema registry, on port 8081 of the Service NAME.
schemaRegistry:
  enabled: false

# The fields of all Services with the same names: [IPv6] for IPv6 only, and PreferDualStack or
# RequireDualStack for both families. With IPv6 or a dual-stack policy, the brokers listen on [::].
ipFamilies: []
ipFamilyPolicy: ""

# TLS, authentication and ACLs. All brokers share one certificate with the common name `quipu-node`.
# Every certificate of the CA with this name has all rights, so use a separate CA for each cluster.
security:
  # If true, every client may do everything, and the values below are ignored.
  insecure: false
  # The `issuerRef` of a cert-manager issuer, such as {kind: Issuer, name: quipu}. If empty, the
  # chart creates a CA in the Secret NAME-ca, and finds it there at each upgrade. Tools that use
  # `helm template`, such as Argo CD, cannot find it and need cert-manager.
  issuerRef: {}
  # An existing Secret with the CA (tls.crt and tls.key) that the chart uses instead of its own. A
  # release with `join` needs the CA of the first release.
  caSecret: ""
  # The trusted CA certificates in PEM. If empty, only the CA of the brokers is trusted.
  caBundle: ""
  # The content of crl.pem from `quipu cert revoke`.
  crl: ""
  # `optional` and `log` migrate an insecure cluster: see docs/security.md.
  tls: required
  authorize: enforce

# Backups and tiered storage: see docs/operations/bucket.md. The brokers read both Secrets only at
# their start.
bucket:
  # s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX, or a directory in
  # extraVolumeMounts that all brokers share. It applies only if the cluster has no bucket yet.
  # Leave it empty in a new release that `quipu cluster restore` is to fill.
  url: ""
  # A Secret whose key `bucket.key` has the output of `openssl rand -hex 32`. Restore points have
  # users and push subscriptions only if it encrypts them. Keep a copy outside of Kubernetes.
  keySecret: ""
  # A Secret whose keys become environment variables of the brokers. Those that are not secret can
  # also be in extraEnv.
  #   S3      AWS_REGION, AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, and AWS_ENDPOINT_URL for a
  #           compatible server
  #   Google  GOOGLE_SERVICE_ACCOUNT_KEY, with the JSON of the key
  #   Azure   AZURE_STORAGE_ACCOUNT_NAME, AZURE_STORAGE_ACCOUNT_KEY
  credentialsSecret: ""

# The service account of the brokers, for a workload identity instead of the store's access key.
serviceAccount:
  # If not empty, the chart creates the service account NAME with these annotations, such as
  # eks.amazonaws.com/role-arn, iam.gke.io/gcp-service-account or azure.workload.identity/client-id.
  annotations: {}
  # An existing service account that the brokers use instead.
  name: ""

# Each entry runs `quipu export --follow --group quipu-export-NAME ARGS…`: see docs/export.md.
#   - name: lake
#     args: [orders, payments, --format, iceberg, --out, s3://lake/tables,
#            --user, exporter, --password-file, /etc/quipu/export/password]
#     # A Secret whose keys become files in /etc/quipu/export.
#     filesSecret: exporter
#     # A Secret whose keys become environment variables, as for bucket.credentialsSecret.
#     envSecret: lake-credentials
# An entry can also have resources, serviceAccountName, podLabels, volumes and volumeMounts.
exporters: []

# The memory limit for requests in flight, such as 1GiB. If empty, it follows the limit of the
# container, and is 512 MiB for 2Gi: see docs/operations/sizing.md.
memory: ""
# The rack of all nodes of this release. The replicas of a partition are spread over as many racks
# as possible.
rack: ""
# If `rack` is empty, each pod takes its rack from its label topology.kubernetes.io/zone, which
# Kubernetes sets from version 1.35. A pod without the label has no rack. This does not apply if
# extraEnv has QUIPU_RACK or QUIPU_CONFIG.
rackFromZone: true
logFormat: json
# Additional environment variables for all brokers, in the format of a pod's `env`. They replace the
# chart's variables of the same names.
extraEnv: []
# Additional volumes for all brokers, in the formats of `volumes` and `volumeMounts` of a pod.
extraVolumes: []
extraVolumeMounts: []

resources:
  requests:
    cpu: 500m
    memory: 1Gi
  limits:
    memory: 2Gi
# The resources of the pods of `helm test`, of `apply` and of the checks before an upgrade. If
# empty, they request 50m and 64Mi, with limits of 500m and 256Mi.
hookResources: {}

# Containers that run before each broker, in the format of a pod's `initContainers`.
initContainers: []

# The timing of the probes, such as {liveness: {failureThreshold: 12}}. The defaults for
# periodSeconds, timeoutSeconds and failureThreshold are 2, 2 and 150 (startup), 10, 5 and 6
# (liveness), and 5, 3 and 2 (readiness).
probes:
  startup: {}
  liveness: {}
  readiness: {}

# Limits the connections to the brokers. The pods of Quipu in this namespace always reach the gRPC
# port, and everyone reaches the ports of `external`. The lists have the format of a rule's `from`.
networkPolicy:
  enabled: false
  # They reach all internal ports. The default is each pod of the namespace.
  clients: [{podSelector: {}}]
  # They reach only port 9094, such as the pods of Prometheus.
  monitoring: []

persistence:
  # If empty, the default storage class of the cluster is used.
  storageClassName: ""
  # To raise it in an installed release, see docs/operations/kubernetes.md.
  size: 20Gi
  # The annotations of all new claims. A later change needs the same steps as one of `size`.
  annotations: {}
  # Further data volumes for each broker, such as [{name: data-b, size: 20Gi}]. An entry can have
  # a storageClassName. A volume can't be removed later. To add one to an installed release, or to
  # enable `wal` there, see docs/install.md.
  extraData: []
  # A separate volume for the write-ahead log. It must be as durable as the data volumes.
  wal:
    enabled: false
    # If empty, the class of the first data volume is used.
    storageClassName: ""
    # The log needs 1.2 GiB for each data volume.
    size: 8Gi

# required: two brokers never run on the same machine. preferred: they do only if there is no other
# machine.
antiAffinity: required
# The maximum difference between the numbers of brokers in two zones, if the machines have zones.
zoneSkew: 1

# If true, a rollout stops a broker only while all others are ready. This takes a
# ValidatingAdmissionPolicy, so you need rights outside your namespace. Recommended.
rolloutGuard: false

# The number of seconds between the removal of the pod from the services and SIGTERM.
preStopSleepSeconds: 5
# The shutdown takes at most 20 s for leadership transfers and requests in flight, and then writes a
# checkpoint.
terminationGracePeriodSeconds: 60

# A ServiceMonitor for the Prometheus Operator.
serviceMonitor:
  enabled: false
  interval: 15s
  # The labels by which Prometheus selects ServiceMonitors.
  labels: {}
  # A Secret with the keys `username` and `password`. The user needs Describe on the cluster. If
  # empty, the chart creates the user and the Secret NAME-metrics. Argo CD would give them a new
  # password at each sync.
  credentialsSecret: ""

# If true, the pods run as the user and the group 65532. Set it to false on OpenShift, which assigns
# these ids and the fsGroup itself.
fixedUser: true

clusterDomain: cluster.local

nameOverride: ""
podAnnotations: {}
# Azure's workload identity needs {azure.workload.identity/use: "true"}.
podLabels: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
