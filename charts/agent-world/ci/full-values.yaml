# Override as many values as possible, so that every branch of the templates is rendered.
nameOverride: worlds
commonLabels:
  team: simulations
crds:
  keep: false
global:
  imageRegistry: registry.example
image:
  tag: 1.2.3
imagePullSecrets:
  - name: pull
  - name: mirror
node:
  image:
    registry: mirror.example
    digest: sha256:0000000000000000000000000000000000000000000000000000000000000000
    pullPolicy: Always
worldDefaults:
  labels:
    example.org/cost-center: "42"
  annotations:
    example.org/contact: platform@example.org
  resources:
    limits: {cpu: 1}
  nodeSelector:
    pool: worlds
  tolerations:
    - {key: pool, value: worlds, effect: NoSchedule}
  storageClassName: fast
  networkPolicyPeers:
    - podSelector: {}
    - namespaceSelector:
        matchExpressions: [{key: role, operator: In, values: [agents]}]
    - ipBlock: {cidr: 192.0.2.0/24, except: [192.0.2.1/32]}
operator:
  replicas: 3
  podDisruptionBudget: true
  logLevel: debug
  extraEnv:
    - name: LOG_LEVEL
      value: warning
    - name: HTTPS_PROXY
      value: http://proxy.example:3128
    - name: NODE_NAME
      valueFrom:
        fieldRef:
          fieldPath: spec.nodeName
  extraArgs: [--verbose]
  podLabels:
    zone: a
  podAnnotations:
    example.org/note: hello
  nodeSelector:
    kubernetes.io/os: linux
  tolerations:
    - key: dedicated
      operator: Equal
      value: control
      effect: NoSchedule
  affinity:
    nodeAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        nodeSelectorTerms:
          - matchExpressions:
              - key: kubernetes.io/arch
                operator: In
                values: [amd64, arm64]
  priorityClassName: system-cluster-critical
serviceAccount:
  create: false
  name: existing
networkPolicy:
  apiServerPorts: [6443]
  apiServerTo:
    - ipBlock:
        cidr: 192.0.2.1/32
  objectStorePorts: [7480]
  objectStoreTo:
    - ipBlock:
        cidr: 192.0.2.2/32
  nodeMetricsFrom:
    - namespaceSelector:
        matchLabels:
          kubernetes.io/metadata.name: monitoring
