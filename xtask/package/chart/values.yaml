# Required. The image in your registry, such as registry.example.com/gramme:VERSION.
image: ""
# The number of nodes. A new node needs a join token and `gramme plan apply`. Before you lower this value, remove
# the last nodes with `gramme plan apply`. See docs/containers.md.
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
# Node settings as environment variables, such as GRAMME_LOG_LEVEL. See docs/configuration.md.
settings: {}
