# See docs/how-to/kubernetes.md. You provide PostgreSQL and Valkey.

# Build the image from deploy/container/Containerfile. The tag defaults to the chart's appVersion.
image:
  repository: scalable-topics
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# An existing Secret with DATABASE_URL, REDIS_URL, SCALABLE_SECRET_KEY and SCALABLE_TOKEN_SECRET.
# End DATABASE_URL with ?sslmode=verify-full&sslrootcert=FILE, and mount that file with pods.volumes.
# Each of its keys becomes a variable, so it can also hold settings such as PULSAR_TOKEN.
secretName: scalable-topics

# Other settings for all processes, such as `SCALABLE_LOG_LEVEL: debug`. See docs/reference/settings.md.
settings: {}

# An existing kubernetes.io/tls Secret that also has ca.crt. With it, the nodes accept only TLS.
# The pods use a renewed certificate without a restart.
tlsSecretName: ""

# The console's load reports and other batch jobs need storage that the pods share. Scaling by load does not.
# Either name an existing ReadWriteMany claim, or put `SCALABLE_SPARK_STORAGE: s3://bucket/prefix` in `settings`.
dataClaimName: ""
# An existing Secret with that bucket's AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
s3SecretName: ""

nodes:
  replicas: 2
  port: 8080
  # Host names that clients use, besides those of the chart's Services and Ingress.
  allowedHosts: []
  # A node uses about one core. Add nodes instead of cores.
  # An upload needs up to 768Mi of temporary files. A tenant can run three at once, and a node twelve.
  resources:
    requests: {cpu: 500m, memory: 512Mi, ephemeral-storage: 2304Mi}

# The listener for Pulsar's clients inside the cluster.
binary:
  enabled: false
  port: 6650

workers:
  replicas: 2
  concurrency: 4
  resources:
    requests: {cpu: 100m, memory: 256Mi}

beat:
  resources:
    requests: {cpu: 20m, memory: 192Mi}

# Without the load reporter, topics do not scale by load.
loadReporter:
  enabled: true
  # One is active, and the others stand by.
  replicas: 1
  resources:
    requests: {cpu: 500m, memory: 1536Mi}

# Only geo-replication needs replicators.
replicators:
  enabled: false
  replicas: 2
  resources:
    requests: {cpu: 100m, memory: 256Mi}

# The pod of `helm test` also gets the podLabels, podAnnotations and resources.
migration:
  annotations: {}
  # These override those in `pods`, for example to keep a service mesh's sidecar out of the Job.
  podLabels: {}
  podAnnotations: {}
  resources:
    requests: {cpu: 100m, memory: 256Mi}

# For clients outside the cluster. `host` reaches any node, and <pod>.<host> reaches one of them.
ingress:
  enabled: false
  host: ""
  className: ""
  # These let an uploaded file through the two NGINX controllers. Other controllers ignore them.
  annotations:
    nginx.ingress.kubernetes.io/proxy-body-size: 257m
    nginx.ingress.kubernetes.io/proxy-request-buffering: "off"
    nginx.ingress.kubernetes.io/proxy-read-timeout: "3600"
    nginx.org/client-max-body-size: 257m
    nginx.org/proxy-read-timeout: 3600s
  # Its certificate must cover <host> and *.<host>.
  tlsSecretName: ""
  # The addresses or networks of the ingress controller, whose X-Forwarded-For headers the nodes trust.
  proxyAddresses: []

# Objects for the Prometheus Operator.
metrics:
  # An existing Secret whose key `token` has a token with the metrics permission. It adds a PodMonitor.
  tokenSecretName: ""
  # It adds a PrometheusRule: --set-file metrics.rules=deploy/prometheus/scalable-topics.rules.yml
  rules: ""
  # The labels by which your Prometheus selects these objects.
  labels: {}

# These apply to all pods.
pods:
  labels: {}
  annotations: {}
  serviceAccountName: ""
  nodeSelector: {}
  affinity: {}
  priorityClassName: ""
  tolerations: []
  # For example, the certificate authority of the database, which sslrootcert in DATABASE_URL names:
  #   volumes: [{name: database-ca, secret: {secretName: database-ca}}]
  #   volumeMounts: [{name: database-ca, mountPath: /etc/database, readOnly: true}]
  volumes: []
  volumeMounts: []
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    fsGroup: 10001
    seccompProfile: {type: RuntimeDefault}
