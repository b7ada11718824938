# See docs/operations/kubernetes.md. Changing a value that affects the servers' pods triggers a rolling restart, unless noted otherwise.
#
# An umbrella chart can also set `enabled`, for the `condition` of its dependency, and `global.imageRegistry`, which is prepended to
# every image that names no registry.

image:
  # The image in your registry, built from the Dockerfile.
  repository: raftlock
  # Default: the chart's appVersion. Quote a numeric tag, or use --set-string. To pin a digest, use TAG@sha256:DIGEST.
  tag: ""
  # Secret names, such as [registry-login].
  pullSecrets: []
  # Always, IfNotPresent or Never. Default: Kubernetes decides by the tag.
  pullPolicy: ""

# 3 or 5. Changing this restarts no server. Follow "Scale" in the documentation.
# 1 is for development: every restart is an outage, and the cluster cannot be scaled.
replicas: 3

# The servers' --cluster-name. Pass the same name to `raftlock cert`. Cannot be changed after installation.
clusterName: raftlock

# The DNS domain of the Kubernetes cluster, for the Service's fully qualified name in the certificate.
clusterDomain: cluster.local

tls:
  # The Secret with ca.crt, tls.crt and tls.key. Servers reload it without a restart.
  secretName: raftlock-tls
  # A ConfigMap with the CAs to trust instead of the Secret's ca.crt. See "Renew the CA" in the documentation.
  caBundle:
    configMap: ""
    key: ca.crt
  # Have cert-manager create and renew that Secret.
  certManager:
    enabled: false
    # An issuer that provides ca.crt, such as {name: raftlock-ca, kind: Issuer}. Dedicate its CA to this cluster.
    issuerRef: {}
    # RaftLockCertificateEnds fires 14 days before expiry, so keep renewBefore longer than that.
    duration: 2160h
    renewBefore: 720h
    # Additional names that clients connect to, such as a load balancer's.
    extraDnsNames: []

# The contents of the ACL file, with permissions and quotas: `--set-file acl=auth.toml`. Setting it for the first time restarts the
# servers; later changes do not. Without an ACL file, every client with a certificate can use every lock.
acl: ""
# Reject an empty `acl`. Set this with --set-file, because the chart cannot tell an empty file from no file.
aclRequired: false

# Accept the cluster's service account tokens as auth tokens. Requires `acl`.
serviceAccountTokens:
  enabled: false
  # The `issuer` in `kubectl get --raw /.well-known/openid-configuration`.
  issuer: https://kubernetes.default.svc.cluster.local
  # Fetches the API server's public keys. Any image with sh, curl, cat, grep, mv and sleep works.
  image: curlimages/curl:8.11.1
  refreshSeconds: 60
  resources:
    requests: {cpu: 10m, memory: 32Mi}
    limits: {memory: 32Mi}

# Other issuers of JWTs, each with its JWKS file in a ConfigMap that you keep current. Requires `acl`.
#   - {issuer: https://login.example.com, configMap: login-keys, key: jwks.json}
oidcIssuers: []

# Size of each server's lock history, which records lock names and owners, in MiB or GiB (not Mi or Gi). 0MiB turns it off.
# Default: 256MiB, unless extraArgs or extraEnv sets the size or names a configuration file.
history: ""

# Additional flags for `raftlock serve`, each as --flag=value, such as [--log-format=json].
extraArgs: []
# Additional environment variables, such as [{name: RAFTLOCK_LOG, value: debug}].
extraEnv: []
# Additional volumes for the servers' pods, and their mounts in the server's container.
extraVolumes: []
extraVolumeMounts: []

# The volume claim of each server. Kubernetes does not allow changing these after installation.
storage:
  size: 10Gi
  # Default: the cluster's default storage class.
  className: ""

# Memory covers two 1 GiB lock tables (a server holds two while installing a snapshot) plus overhead. To use less, lower
# `table_bytes_max` with `raftlock limits`, then both the request and the limit.
# There is no CPU limit, because a throttled leader can lose its leadership.
resources:
  requests: {cpu: 500m, memory: 2560Mi}
  limits: {memory: 2560Mi}

zones:
  topologyKey: topology.kubernetes.io/zone
  # Leave a pod pending rather than spread the servers unevenly. Every eligible node then needs the label above.
  required: false

# nodeAffinity applies to all pods, and the other keys to the servers. podAntiAffinity replaces the default of one server per node, so
# {podAntiAffinity: {}} lets servers share a node.
affinity: {}

# Labels for all objects and pods, except volume claims. The label `app` is reserved.
commonLabels: {}

# These apply to all pods: the servers, the upgrade check, the gateway and the dashboard.
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
podLabels: {}
# Overrides fields of the pods' security context, such as {runAsUser: 2000, fsGroup: 2000}. Choose the user before installing, because
# it owns the data directories.
podSecurityContext: {}
# Set no user or group IDs, so that OpenShift can assign them.
openshift: false

# The pods' service account, which needs no permissions. The upgrade check runs before Helm creates objects, so with `create` it uses
# the namespace's default account.
serviceAccount:
  create: false
  # Default: raftlock with `create`, otherwise the namespace's default account.
  name: ""
  annotations: {}

# The Service for clients. Changing it restarts no server.
service:
  # ClusterIP, NodePort or LoadBalancer. Add external names to the servers' certificate.
  type: ClusterIP
  annotations: {}
  # PreferDualStack or RequireDualStack. Default: the cluster's primary IP family only.
  ipFamilyPolicy: ""

# Restrict the peer port to the servers.
networkPolicy:
  enabled: true
  # Who may connect to the client port, the metrics port and the gateway. Each is the `from` list of an ingress rule, such as
  # [{namespaceSelector: {matchLabels: {team: payments}}}]. Default: everyone. The chart's own pods can always reach the client port.
  clientsFrom: []
  metricsFrom: []
  gatewayFrom: []

# The Redis gateway, at raftlock-redis:6380. Requires `acl`, because each client sends its auth token as the password.
gateway:
  enabled: false
  replicas: 2
  # The Secret with the gateway's ca.crt, tls.crt and tls.key. Never use the servers' Secret, which gives full control of the cluster.
  secretName: raftlock-redis-tls
  # Serve without TLS and without that Secret, if a service mesh encrypts the traffic. Clients still need a password.
  insecure: false
  # Additional flags for `raftlock redis`, such as [--ttl-if-missing=24h].
  extraArgs: []
  # The same keys as `service` above, and `sessionAffinity`. Its default is ClientIP, or None for a LoadBalancer.
  service: {}
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 512Mi}

# The web dashboard. It has no Service: use `kubectl port-forward`. For Grafana, see `monitoring`.
dashboard:
  enabled: false
  # The Secret with a client certificate, tls.crt and tls.key. The dashboard has that client's permissions.
  secretName: raftlock-dashboard-tls
  # Set to false to allow revoking locks.
  readOnly: true
  resources:
    requests: {cpu: 10m, memory: 64Mi}
    limits: {memory: 256Mi}

# A hook that refuses an upgrade, rollback or adoption if a voter is not ready, a voter's pod would be deleted, or `acl` is invalid.
# A rollback may proceed if only the pod with the highest ordinal is not ready.
upgradeCheck:
  # Set to false for a single upgrade to override a refusal, at the risk of quorum loss. This also skips the checks for leftover volume
  # claims, a missing TLS Secret and a dropped `acl`.
  enabled: true
  # The RaftLock image that runs the check. Default: the servers' image.
  image: ""
  # For the hook's pod only, such as {sidecar.istio.io/inject: "false"}. These override podLabels and podAnnotations.
  podLabels: {}
  podAnnotations: {}
  # For each of the hook's containers. Without a CPU limit, a ResourceQuota on limits.cpu would block every upgrade.
  resources:
    requests: {cpu: 10m, memory: 64Mi}
    limits: {cpu: 500m, memory: 64Mi}

monitoring:
  # These two need the Prometheus Operator. Set the labels that your Prometheus selects, such as {release: kube-prometheus-stack}.
  podMonitor:
    enabled: false
    interval: 15s
    labels: {}
  alerts:
    enabled: false
    labels: {}
  # A ConfigMap for Grafana's dashboard sidecar. One dashboard covers all clusters, so enable it in one release only.
  dashboard:
    enabled: false
    labels: {grafana_dashboard: "1"}
