# docs/operations/kubernetes.md explains how to install, update, scale and restore a cluster.

# The image, built from the Dockerfile of the same release as this chart.
image: raftkv:0.12.0
imagePullSecrets: []

# The number of members: an odd number, at least 3. With 0, a cluster keeps its number, and a new one has 3.
members: 0

# The store may use about a quarter of the memory: see docs/operations/cluster.md#how-much-data-fits.
resources:
  requests: {cpu: "1", memory: 2Gi}
  limits: {memory: 2Gi}

# The disk of each member. An empty class selects the default storage class.
storage:
  size: 10Gi
  class: ""

# Options of `raftkv serve` without the leading dashes, such as {client-cert-auth: true, quota-bytes: 256MiB}.
options: {}

# Whether the members must be spread evenly over the zones. They are always spread over the machines.
zones: false
nodeSelector: {}
tolerations: []

# The service account of the members and of the backup, for a cloud role that gives access to S3.
serviceAccountName: ""
clusterDomain: cluster.local

tls:
  # Additional host names at which clients reach the cluster, such as that of a load balancer.
  hosts: []
  # With the name of an issuer, cert-manager creates and renews the certificate. The issuer must provide ca.crt.
  issuer: {name: "", kind: Issuer}

# Whether to create ServiceMonitors and alert rules for the Prometheus operator. The metrics then have a port
# without TLS and credentials, which shows the names of all queues and schedules. The labels are those by which
# your Prometheus selects such objects.
monitoring:
  enabled: false
  labels: {}

# The name of a Secret with variables for S3, such as AWS_ACCESS_KEY_ID. The backup and restores use it.
s3Secret: ""

backup:
  # With s3://BUCKET/PATH, a Deployment keeps a continuous backup there.
  url: ""
  # How long restore points are kept, such as 30d. By default, as stored with the backup, or 7d for a new backup.
  retain: ""
  # Each snapshot passes through a temporary volume of storage.size.
  resources:
    requests: {cpu: 100m, memory: 256Mi}

# CHANGING THESE VALUES REPLACES THE CLUSTER'S DATA, unless `from` is empty afterwards.
restore:
  # The backup: s3://BUCKET/PATH, or the path of a file in the pods.
  from: ""
  # The point in time in a continuous backup, such as 2026-12-27T09:00:00Z. By default, it is the latest.
  at: ""
  # Any text. Change it to repeat a restore.
  name: ""

# Timeout of the Job that checks the cluster before an upgrade. Keep it below Helm's --timeout.
checkTimeoutSeconds: 120
