# Default values of the agent-world chart. Helm rejects any value that is not in values.schema.json.
# After you edit a comment that starts with "--", run hack/generate-resources to update the schema and
# docs/reference/helm-values.md.

# -- Override the chart name in the names of the chart's resources.
nameOverride: ""
# -- Override the full name of the chart's resources, which is otherwise derived from the release and chart names.
fullnameOverride: ""
# -- Labels to add to every resource that the chart creates.
commonLabels: {}

# -- Namespaces in which the operator manages Worlds. If the list is empty, the operator watches all namespaces and gets
# a ClusterRole. Otherwise it gets a Role in each listed namespace, and no permissions elsewhere. The namespaces must
# exist when you install or upgrade the chart.
watchNamespaces: []

# -- The CustomResourceDefinitions (CRDs) of World, Validator, MembershipKey, WorldModule and AgentKey.
crds:
  # -- Install the CRDs, and upgrade them with `helm upgrade`. If false, run `kubectl apply -f crds/` yourself.
  enabled: true
  # -- Keep the CRDs on `helm uninstall`. If false, uninstalling deletes the CRDs, and with them every World.
  keep: true

# -- The container image of the operator.
image:
  # -- Registry of the operator image. Defaults to `global.imageRegistry`.
  registry: ""
  # -- Repository of the operator image, without the registry.
  repository: agent-world/operator
  # -- Tag of the operator image. Defaults to the chart's `appVersion`.
  tag: ""
  # -- Digest of the operator image (`sha256:…`). It takes precedence over the tag. Set it in production.
  digest: ""
  # -- Pull policy of the operator image.
  pullPolicy: IfNotPresent

# -- Secrets with the credentials of a private registry, for pulling the operator and node images. They must exist in
# the operator's namespace and in each namespace with Worlds, because the operator does not copy them. A World can
# override them in `spec.image.pullSecrets`.
imagePullSecrets: []

# -- The default container image of validators, gateways and observers. A World can override it in `spec.image`.
node:
  image:
    # -- Registry of the node image. Defaults to `global.imageRegistry`.
    registry: ""
    # -- Repository of the node image, without the registry.
    repository: agent-world/node
    # -- Tag of the node image. Defaults to the chart's `appVersion`.
    tag: ""
    # -- Digest of the node image (`sha256:…`). It takes precedence over the tag. Set it in production.
    digest: ""
    # -- Pull policy of the node image.
    pullPolicy: IfNotPresent

# -- Defaults for all Worlds. A World's or a Validator's own value wins, and its `status.defaults` shows the ones that
# apply. See docs/operations/operator.md.
worldDefaults:
  # -- Labels for every object that the operator creates. The prefixes `agentworld.dev/` and `app.kubernetes.io/` are
  # reserved.
  labels: {}
  # -- Annotations for every object that the operator creates. The prefix `agentworld.dev/` is reserved.
  annotations: {}
  # -- The `requests` and `limits` of `cpu`, `memory` and `ephemeral-storage` for validators, gateways and observers.
  # Amounts that you omit keep their built-in defaults.
  resources: {}
  # -- Node selector of all pods of a World.
  nodeSelector: {}
  # -- Tolerations of all pods of a World.
  tolerations: []
  # -- StorageClass of new volumes. If it is empty, the cluster's default class is used.
  storageClassName: ""
  # The clients that may reach gateways and observers, for example:
  # networkPolicyPeers: [{podSelector: {}}, {namespaceSelector: {matchLabels: {role: agents}}}]

global:
  # -- Registry of the operator and node images, unless `image.registry` or `node.image.registry` is set.
  imageRegistry: ""

# -- The Deployment of the operator.
operator:
  # -- Number of operator pods. One is active, and the others are on standby, on other Kubernetes nodes if possible. See
  # docs/operations/operator.md.
  replicas: 2
  # -- Create a PodDisruptionBudget that lets drains evict only one of several operator pods at a time. It blocks the
  # drain of the last Kubernetes node on which the operator can run, so leave it off on a cluster with one node.
  podDisruptionBudget: false
  # -- Log level of the operator. Use `spec.logging.level` of a World for its nodes.
  logLevel: info
  # -- Additional environment variables for the operator, as Kubernetes EnvVars. They override the chart's variables of
  # the same name.
  extraEnv: []
  # -- Additional command-line arguments for the operator.
  extraArgs: []
  # -- Additional labels for the operator's pods.
  podLabels: {}
  # -- Additional annotations for the operator's pods.
  podAnnotations: {}
  # -- Node selector of the operator's pods.
  nodeSelector: {}
  # -- Tolerations of the operator's pods. Unless you override them, the chart adds tolerations that evict the pod from
  # a not-ready or unreachable Kubernetes node after 5 seconds.
  tolerations: []
  # -- Affinity and anti-affinity rules of the operator's pods.
  affinity: {}
  # -- Name of the PriorityClass of the operator's pods. Set it in production, so that a full cluster makes room for
  # the operator, which alone recreates the pods of validators.
  priorityClassName: ""
  # -- Time that the operator gets to shut down gracefully, in seconds.
  terminationGracePeriodSeconds: 30
  resources:
    requests:
      # -- CPU request of the operator's container.
      cpu: 100m
      # -- Memory request of the operator's container.
      memory: 128Mi
    limits:
      # -- CPU limit of the operator's container.
      cpu: "1"
      # -- Memory limit of the operator's container. Memory usage grows with the number of Worlds, but not with their
      # number of blocks.
      memory: 1Gi
  # -- Size limit of the writable `/tmp` volume. The rest of the file system is read-only.
  tmpSizeLimit: 64Mi
  startupProbe:
    # -- Interval between startup probes, in seconds.
    periodSeconds: 2
    # -- Number of failed startup probes after which the container is restarted. The operator has `periodSeconds` times
    # `failureThreshold` seconds to start.
    failureThreshold: 60
  livenessProbe:
    # -- Interval between liveness probes, in seconds.
    periodSeconds: 10
    # -- Timeout of a liveness probe, in seconds.
    timeoutSeconds: 5
    # -- Number of consecutive failed liveness probes after which the container is restarted.
    failureThreshold: 6
  readinessProbe:
    # -- Interval between readiness probes, in seconds.
    periodSeconds: 5
    # -- Timeout of a readiness probe, in seconds.
    timeoutSeconds: 5
    # -- Number of consecutive failed readiness probes after which the pod is marked as not ready.
    failureThreshold: 3

# -- The ServiceAccount of the operator.
serviceAccount:
  # -- Create the ServiceAccount. If false, set `serviceAccount.name` to an existing ServiceAccount.
  create: true
  # -- Name of the ServiceAccount. Defaults to the full name of the chart's resources.
  name: ""
  # -- Annotations to add to the ServiceAccount.
  annotations: {}

# -- The permissions of the operator and of users. See docs/operations/operator.md.
rbac:
  # -- Create the operator's roles and role bindings. If you create them yourself, also grant `watch` on Leases, because
  # the operator grants that permission to the nodes.
  create: true
  # -- Add permissions for the custom resources to the built-in roles: `view` can read them and Leases, `edit` can also
  # manage Worlds and Validators, and only `admin` can change MembershipKeys, WorldModules and AgentKeys.
  aggregate: true
  # -- Let the operator manage Ingresses and HTTPRoutes, for `spec.gateway.ingress` and `spec.gateway.httpRoute`. Anyone
  # who can edit a World can then publish it under any host name.
  routes: true

# -- The NetworkPolicy of the operator, and settings for the policies that the operator creates for each World. They
# take effect only if the cluster's network plugin enforces NetworkPolicies.
networkPolicy:
  # -- Create a NetworkPolicy for the operator and the pod of `helm test`. It allows ingress to port 8080, and egress to
  # DNS, the API server, object stores and the nodes of worlds.
  enabled: true
  # -- Sources that may connect to the operator's port 8080 (probes and metrics), as NetworkPolicyPeers. If the list is
  # empty, those in `networkPolicy.nodeMetricsFrom` may connect. The metrics name the Worlds of all namespaces.
  ingressFrom: []
  # -- Ports of the Kubernetes API server, which the operator and the validators may connect to. List the target ports,
  # which `kubectl get endpointslice kubernetes -n default` shows, because policies apply after a Service has translated
  # the address.
  apiServerPorts: [443, 6443]
  # -- Addresses of the Kubernetes API server, as NetworkPolicyPeers. If the list is empty, the operator and the
  # validators may connect to any address on `networkPolicy.apiServerPorts`.
  apiServerTo: []
  # -- Ports of the object stores that the operator reads, to restore Worlds and to check for former worlds, and of any
  # proxy that you set for them in `operator.extraEnv`. For a Service, list the target port. See
  # docs/operations/backup-and-restore.md.
  objectStorePorts: [80, 443, 9000]
  # -- Addresses of these object stores and proxies, and of the token service for workload identity, as
  # NetworkPolicyPeers. If the list is empty, the operator may connect to any address on `networkPolicy.objectStorePorts`.
  objectStoreTo: []
  # -- Sources other than the operator that may scrape the metrics of all nodes, as NetworkPolicyPeers. They may also
  # scrape the operator, unless you set `networkPolicy.ingressFrom`. Add Prometheus here.
  nodeMetricsFrom: []

# -- Integration with Prometheus and Grafana. See docs/operations/monitoring.md.
metrics:
  # -- Create a Service for the operator's `/metrics` endpoint.
  enabled: true
  serviceMonitor:
    # -- Create a ServiceMonitor for the operator. Requires `metrics.enabled` and the Prometheus Operator.
    enabled: false
    # -- Interval at which Prometheus scrapes the operator.
    interval: 30s
    # -- Timeout for one scrape of the operator.
    scrapeTimeout: 10s
    # -- Additional labels for the ServiceMonitor, such as the label by which Prometheus selects it.
    labels: {}
  podMonitor:
    # -- Create a PodMonitor for the nodes of all worlds. Requires the Prometheus Operator. Prometheus can reach the
    # nodes only if you also add it to `networkPolicy.nodeMetricsFrom`.
    enabled: false
    # -- Interval at which Prometheus scrapes the nodes.
    interval: 30s
    # -- Timeout for one scrape of a node.
    scrapeTimeout: 10s
    # -- Additional labels for the PodMonitor, such as the label by which Prometheus selects it.
    labels: {}
  prometheusRule:
    # -- Create a PrometheusRule with the alerting rules in the chart's `files/alerts.yaml`. Requires the Prometheus
    # Operator.
    enabled: false
    # -- Additional labels for the PrometheusRule, such as the label by which Prometheus selects it.
    labels: {}
  dashboard:
    # -- Create a ConfigMap with the Grafana dashboard in the chart's `files/dashboard.json`. Grafana's sidecar finds it
    # by the label `grafana_dashboard: "1"`.
    enabled: false
    # -- Additional labels for the dashboard's ConfigMap.
    labels: {}

test:
  # -- Include the pod for `helm test`, which checks that the operator can reach the API server and find its CRDs.
  enabled: true
