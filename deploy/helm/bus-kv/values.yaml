image:
  # Build deploy/Dockerfile and push it to your registry. Required.
  repository: ""
  # Default: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# The chart does not install NATS. See docs/how-to/nats-server.md.
nats:
  # Servers, separated by commas.
  url: nats://nats:4222
  root: bkv
  jsDomain: ""
  auth:
    # A Secret with the keys node, coordinator and operator: the users of `bus-kv permissions`. Empty: no credentials.
    secret: ""
    # What each key holds: password, creds (a credentials file) or nkey (a seed).
    kind: password
  tls:
    # A Secret with ca.crt. For a public authority, leave it empty and use tls:// in the URL.
    secret: ""
    # Whether the Secret also has a client certificate: tls.crt and tls.key.
    clientCertificate: false
    # The name in the server's certificate, if it is not the one in the URL.
    hostname: ""

nodes:
  # Lower it with `helm upgrade`, which drains the surplus nodes first. `kubectl scale` does not.
  # With autoscale.enabled, it is the fewest pods.
  replicas: 3
  storage:
    # Enough for about 10 GB of keys and values, with the default limits of the logs.
    size: 75Gi
    className: ""
  # See docs/how-to/size.md. A CPU limit would delay heartbeats and cause failovers.
  resources:
    requests: {cpu: "1", memory: 3Gi}
    limits: {memory: 5Gi}
  # Settings of bus_kv/knobs.py, such as oplog_keep_mb: 4096.
  knobs: {}
  # The time that a node may take to replay its log.
  startupSeconds: 1800
  # required: never two on one machine. preferred: for a test cluster with few machines.
  antiAffinity: required
  nodeSelector: {}
  tolerations: []

coordinators:
  replicas: 2
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 512Mi}
  knobs: {}
  startupSeconds: 120
  antiAffinity: preferred
  nodeSelector: {}
  tolerations: []

# More variables for all processes, such as OTEL_EXPORTER_OTLP_ENDPOINT: http://collector:4318.
env: {}
podAnnotations: {}
priorityClassName: ""

# Needs KEDA, a Prometheus that scrapes the coordinators, and `bus-kv config set autoscale`. See docs/how-to/autoscale.md.
autoscale:
  enabled: false
  # Such as http://prometheus.monitoring:9090. Required.
  prometheus: ""
  # Default: the gauge bus_kv_nodes_wanted of this release's coordinators. It must have no value if the gauge is missing.
  query: ""
  # From ten nodes on, Kubernetes ignores a step of one unless this is true. It needs the feature HPAConfigurableTolerance.
  exact: false
  # For a Prometheus with credentials, as KEDA names them: bearer, and {name: NAME OF A TriggerAuthentication}.
  authModes: ""
  authenticationRef: {}

# For the Prometheus operator.
podMonitor:
  enabled: false
  labels: {}
