# The relay's public name. Required.
hostname: ""

image:
  # An image built from deploy/Containerfile. Required, except in the published chart, which names the release's image.
  repository: ""
  # Empty: the chart's appVersion.
  tag: ""
  pullSecrets: []

# Further settings of docs/reference/configuration.md, by their full names. They replace those that the chart derives.
# For IPv6, give each listener the address [::], as in WEALD_RELAY_LISTEN: "[::]:8443" and
# WEALD_RELAY_OBSERVABILITY_LISTEN: "[::]:9090".
settings: {}
# A Secret whose keys are settings too, such as WEALD_RELAY_OPERATOR_TOKEN and the AWS_* variables.
# For a cluster it must have DROVER_NODE_SECRET. With DROVER_SCYLLA_PASSWORD, also set settings.DROVER_SCYLLA_TLS to on or off.
existingSecret: ""

# s3://bucket[/prefix]. Empty: blobs are on the volume. A cluster needs it.
storageUrl: ""

# The volume of a single node, or with cluster.volumes of each node. docs/reference/kubernetes.md says how to change it later.
persistence:
  size: 20Gi
  # Empty: the default class. It must be block storage.
  storageClass: ""

cluster:
  enabled: false
  replicas: 3
  # scylla://host[:port][,host[:port]…]/keyspace. The database needs commitlog_sync: batch (docs/operating/scylladb.md).
  databaseUrl: ""
  # true: each node keeps its data folder on a volume, so a restart reads less from the database (docs/operating/sizing.md).
  volumes: false

tls:
  # "off": an ingress terminates TLS. file: the Secrets below. acme: a single node behind port 443.
  mode: "off"
  # A Secret of type kubernetes.io/tls. Some clients pin its key: with cert-manager, set privateKey.rotationPolicy to Never.
  secret: ""
  # A Secret with one HOST.pem for each workspace that has its own host name.
  hostsSecret: ""

service:
  type: ClusterIP
  port: 443
  annotations: {}
  # true: QUIC's UDP port is always on this Service, also without TLS. Otherwise it may get its own (docs/reference/kubernetes.md).
  sharedPort: false

trueseal:
  enabled: false
  # A Secret with keypair.hex, from `drover trueseal genkey`. Empty: the key is made on the volume. A cluster needs it.
  secret: ""
  receivePort: 7700
  pushPort: 7701

# The federation hub.
hub:
  enabled: false
  # A Secret with hub.key and trust.json. Required.
  secret: ""
  port: 7790

# Further files, such as keys and CA certificates. Each entry appears as the folder /mnt/NAME:
#   scylla: {configMap: scylla-ca}
#   keys: {secret: drover-keys}
#   backups: {claim: drover-backups}
mounts: {}

backup:
  # s3://bucket/prefix, or the folder of a claim in mounts. Empty: no backup is scheduled.
  place: ""
  # With these three: one full archive a day, for a week.
  schedule: "17 * * * *"
  increments: 23
  keep: 7
  # An image with kubectl. Empty: registry.k8s.io/kubectl, in the cluster's version.
  image: ""

seccomp:
  # true: the profile seccomp.json, which must be on every node. false: the runtime's default, and with it epoll.
  ioUring: false
  # Its path below the kubelet's seccomp folder.
  localhostProfile: drover.json

# How long a stopping pod keeps serving, so that the Service stops sending it new clients first.
drainDelaySeconds: 5

# The relay runs a shard on each core of the node, unless limits.cpu allows fewer. Its indexes use at most half of
# limits.memory, or without a limit half of requests.memory. docs/operating/sizing.md says what else to allow.
resources:
  requests:
    cpu: "1"
    memory: 1Gi
nodeSelector: {}
tolerations: []
affinity: {}
podAnnotations: {}

# Labels for every object and pod, and further ones for the relay's pods.
commonLabels: {}
podLabels: {}

serviceAccount:
  # true: the chart creates the account. The relay does not use the Kubernetes API, so it gets no role and no token.
  create: false
  # Empty: the release's name if it is created, and otherwise the namespace's default account.
  name: ""
  annotations: {}

# Fields of the pod's security context, such as {runAsUser: 1000, runAsGroup: 1000, fsGroup: 1000}. These three are 65532
# unless you set them. Set one to "" to leave it to the platform, as OpenShift requires.
# Choose them at the install, because existing files keep their owner.
podSecurityContext: {}
