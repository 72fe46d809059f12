# The guide's page on Kubernetes explains these values. None of them is a secret.

image:
  # Build the image with packaging/Dockerfile, and push it to your registry.
  repository: heliofs
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

clusterDomain: cluster.local
# Listen on IPv6 as well as IPv4. Set it if the pods' first address is an IPv6 address.
ipv6: false

# These apply to all pods. You can add to them below meta, setup, proxy, gateway, mirror.worker,
# csi.controller, csi.collector, csi.node and csi.mounter.
podLabels: {}
podAnnotations: {}
extraEnv: []

# These apply to all pods except the node plugins and the mounters, which are privileged and are
# placed by the values below csi. The same key below a component replaces them.
nodeSelector: {}
tolerations: []
priorityClassName: ""
# This replaces the default, which runs as user 65532. A pod needs an fsGroup to read its Secrets.
podSecurityContext: {}
# This replaces the containers' default, which has no capabilities and a read-only root.
securityContext: {}

# It needs the Prometheus Operator.
serviceMonitor:
  enabled: false
  labels: {}
  interval: ""
  metricRelabelings: []

# The Job that creates the volume and applies changed Secrets.
setup: {}

# The heliofs volume that stores all claims. The chart creates it once. Change its settings later
# with `heliofs config`.
volume:
  name: data
  # s3, azure or gcs.
  storage: s3
  # As for `heliofs format --bucket`. On a mirror, this is the optional replica bucket.
  bucket: ""
  # A Secret with the keys access-key and secret-key. Without it, pods use their cloud identity.
  credentialsSecret: ""
  # The CA certificates (PEM) of a bucket with a private CA.
  bucketCA: ""
  # A Secret with the key passphrase. With it, the volume is encrypted.
  passphraseSecret: ""
  # More flags for `heliofs format`, or for `heliofs mirror bucket` on a mirror.
  flags: []

# Secrets with the key token. The chart generates those that you do not name.
tokens:
  # The cluster token, for the metadata nodes and the CSI controller.
  adminSecret: ""
  # A token for the volume only, for mounts, proxies, gateways and mirror workers.
  clientSecret: ""

tls:
  enabled: true
  # A Secret with ca.crt, tls.crt and tls.key. Without it, the chart generates a CA and a certificate.
  existingSecret: ""
  # More DNS names for the generated certificate, by which other regions or clients reach the pods.
  extraNames: []
  # The CA certificates (PEM) of other regions, to trust beside the generated one.
  extraCAs: ""

# Annotations for the service account of the pods that access the bucket, such as a cloud role.
serviceAccountAnnotations: {}

meta:
  # You can raise this number, but not lower it.
  replicas: 3
  # A class of fast, durable block storage. The default is the cluster's default class.
  storageClassName: ""
  # Kubernetes rejects a later change of this value. For more space, expand each node's PersistentVolumeClaim.
  size: 20Gi
  # With `required`, no two metadata nodes share a Kubernetes node. Use it in production.
  antiAffinity: preferred
  # A Secret with the key seal-key, which encrypts the secrets on the nodes' disks.
  sealKeySecret: ""
  # More flags for `heliofs meta`.
  flags: []
  # The caches are sized from the memory limit, which must be at least 512Mi.
  resources:
    requests: {cpu: 250m, memory: 1Gi}
    limits: {memory: 1Gi}
  nodeSelector: {}
  tolerations: []

mirror:
  # The source's metadata nodes, as helio://HOST,HOST,HOST. With it, this release is a mirror.
  source: ""
  # A Secret whose key token has a replication token of the source.
  tokenSecret: ""
  # These copy objects into the replica bucket, if there is one.
  worker:
    replicas: 1
    resources:
      requests: {cpu: 100m, memory: 256Mi}
      limits: {memory: 1Gi}

csi:
  enabled: true
  # Each release in a Kubernetes cluster needs its own driver name.
  driverName: csi.heliofs
  kubeletDir: /var/lib/kubelet
  # The metadata URLs of the volume in other regions. Volumes then follow a failover to them.
  otherClusters: []
  # The options of every mount. A StorageClass or a PersistentVolume overrides them.
  mountOptions: [buffer-size=128M, cache-size=10G, free-space-ratio=0.2]
  priorityClassName: system-node-critical
  nodeSelector: {kubernetes.io/os: linux}
  tolerations: [{operator: Exists}]
  controller:
    # Set this to false if you run the standard provisioner, resizer and snapshotter in `sidecars`.
    watchClaims: true
    # More containers. The CSI socket is csi.sock in the pod's volume `socket`.
    sidecars: []
    # The namespaces in which the controller may read the Secrets that StorageClasses name.
    secretNamespaces: []
    resources:
      requests: {cpu: 10m, memory: 64Mi}
      limits: {memory: 512Mi}
  # It frees the bucket space of deleted claims, also while no pod has a mount.
  collector:
    # The volumes of your own StorageClasses, as {name: VOLUME, secret: SECRET}. The Secret is in
    # the release's namespace, and has the same keys as one for mounts.
    otherVolumes: []
    resources:
      requests: {cpu: 10m, memory: 64Mi}
      limits: {memory: 1Gi}
  node:
    resources:
      requests: {cpu: 10m, memory: 64Mi}
      limits: {memory: 256Mi}
  mounter:
    # The default is the image that the mounters already have, or the chart's image at first.
    image: ""
    # The directory on each node for the mounts' disk caches.
    cacheDir: /var/cache/heliofs
    # How much of the caches of ended mounts a node keeps for the next pods. 0Gi keeps nothing.
    idleCacheSize: 10Gi
    # The memory limit covers all mounts of a node with full buffers, and so decides how many claims
    # the node accepts: 103 with these defaults. Only the request is reserved.
    resources:
      requests: {cpu: 100m, memory: 512Mi}
      limits: {memory: 36Gi}

storageClass:
  create: true
  name: heliofs
  default: false
  # The directory of the volume in which claims are created.
  directory: kubernetes
  reclaimPolicy: Delete
  mountOptions: []

# It is created only if the Kubernetes cluster has the snapshot API.
snapshotClass:
  create: true
  # The default is the name of the StorageClass, or that of the driver if the chart creates none.
  name: ""
  deletionPolicy: Delete

proxy:
  # With 1 or more, mounts share their cache through a proxy group.
  replicas: 0
  # The size of each proxy's cache, in an emptyDir volume.
  cacheSize: 20Gi
  # A proxy fetches a fixed number of blocks at once, so the memory limit must be at least 1Gi.
  resources:
    requests: {cpu: 100m, memory: 512Mi}
    limits: {memory: 2Gi}

gateway:
  # With 1 or more, a Service offers the whole volume over S3 and Swift.
  replicas: 0
  serviceType: ClusterIP
  # The size of each gateway's cache, in an emptyDir volume.
  cacheSize: 5Gi
  # More flags for `heliofs gateway`.
  flags: []
  # Half of the memory limit is used for transfers and cached blocks.
  resources:
    requests: {cpu: 100m, memory: 512Mi}
    limits: {memory: 1Gi}
