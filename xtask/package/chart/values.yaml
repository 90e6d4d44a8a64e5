# Required. The image in your registry, such as registry.example.com/gramme:VERSION.
image: ""
# The number of nodes. A new node needs a join token and `gramme plan apply`. Before you lower this value, remove
# the last nodes with `gramme plan apply FILE --remove NODE`. See docs/containers.md.
nodes: 3
storage:
  size: 10Gi
  # The storage class. If empty, the default class is used.
  class: ""
resources:
  requests: { cpu: 500m, memory: 1Gi }
  limits: { memory: 2Gi }
tls:
  # A Secret of type kubernetes.io/tls with the certificate for HTTP and Redis clients, for example from cert-manager.
  # If empty, each node presents its own certificate from the cluster's CA.
  secretName: ""
# The way in which nodes outside this Kubernetes cluster reach the pods. See docs/containers.md.
site:
  # The DNS domain in which other sites find each pod, as POD.DOMAIN. If empty, the pods have only internal names.
  domain: ""
  # Whether each pod gets a Service of type LoadBalancer for UDP port 7098. Disable it if other sites reach the pods directly.
  loadBalancers: true
  # The annotations of these Services, such as one that asks for a private address.
  annotations: {}
# Node settings as environment variables, such as GRAMME_LOG_LEVEL. See docs/configuration.md.
settings: {}
# Scheduled backups, which need a Secret and a ConfigMap named RELEASE-backup. See docs/containers.md.
backup:
  # s3://BUCKET/PATH. If empty, no backups are taken.
  location: ""
  # Whether the job may create the location. Enable this only for the first backup.
  create: false
  # An existing service account for the job, such as one with an IAM role.
  serviceAccountName: ""
  schedule: "0 2 * * *"
  # Options of `gramme backup`. Add --recipient to encrypt the backups.
  options: [--keep, 30d]
  resources:
    requests: { cpu: 250m, memory: 256Mi }
