# docs/kubernetes.md explains these values.

image:
  repository: holdfast
  tag: "" # by default, the version of the chart
  pullPolicy: IfNotPresent
  pullSecrets: []

# The name of your Secret. Its keys are files in /secrets. The first start needs the key "connection".
secret: holdfast

# The next three values shape the holdfast.yaml that the first start writes. If they differ from it later, the status says so.
# Where the first start creates the repository, like s3://bucket/prefix.
repository: ""

# If true, the first start schedules a backup every 15 minutes instead of once a day.
frequent: null

# If true, the first start also sets up WAL streaming. Prepare the server as in docs/streaming.md.
continuous: null

# Environment variables, such as AWS_REGION, AWS_ENDPOINT_URL or https_proxy. A value is a text, or a "valueFrom"
# like { secretKeyRef: { name: temporal, key: apiKey } }.
env: {}

# The contents of holdfast.yaml. If empty, the first start writes that file and the keys to the volume.
config: {}

# Starts the pod without Holdfast, so that you can run "holdfast recover" in it.
recover: false

# The volume for the keys, Temporal's state and restored instances. A verification needs room for a whole database.
persistence:
  size: 50Gi
  storageClass: ""

resources:
  requests: { cpu: 250m, memory: 1Gi }

# The workloads of this namespace that a restore in place may stop and start, like deployment/api.
scalableWorkloads: []

serviceAccount:
  annotations: {}

# Added to all pods.
podLabels: {}
podAnnotations: {}

# Added to the pod specification, such as nodeSelector, tolerations, initContainers or volumes. Not for hostWorkers.
pod: {}
volumeMounts: []

# With an address, Holdfast uses your Temporal cluster and runs separate workers. This needs "config".
temporal:
  address: ""
  namespace: null # by default, that of "config", or "default"
dataWorkers: null # 2 by default

# A worker for each "host" of a source, with its own "pod" and "volumeMounts". This needs temporal.address.
hostWorkers: {}

ingress:
  enabled: false
  host: ""
  className: ""
  tlsSecret: ""
  # The page uses a self-signed certificate inside the cluster. Other controllers have their own annotation for this.
  annotations:
    nginx.ingress.kubernetes.io/backend-protocol: HTTPS

# Prometheus signs in with the key "metricsToken" of the Secret.
serviceMonitor:
  enabled: false
  labels: {}
