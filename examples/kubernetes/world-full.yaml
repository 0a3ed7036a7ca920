# A world with its own sizes, timings and places, three governance keys, and a validator of its own kind.
apiVersion: agentworld.dev/v1alpha1
kind: World
metadata:
  name: borealis
spec:
  validators:
    replicas: 5
    template:
      storage:
        size: 20Gi
      resources:
        requests: {cpu: 250m, memory: 512Mi}
        limits: {cpu: "2", memory: 2Gi}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {agentworld.dev/world: borealis, app.kubernetes.io/component: validator}
  # Fixed by the genesis: these two, and storage.snapshotInterval, can never be changed.
  consensus:
    blockInterval: 500ms
    maxActions: 1024
  mempool:
    maxActions: 20000
    maxPerActor: 512
    expiry: 5m
  sequencer:
    leaseDuration: 10s
    renewDeadline: 6s
    retryPeriod: 1s
  storage:
    snapshotInterval: 128
    retainSnapshots: 5
  gateway:
    replicas: 2
    service:
      type: ClusterIP
      port: 80
    rateLimit:
      requestsPerSecond: 500
      burst: 1000
  # Nodes that only follow. People outside of the cluster can begin an observer of their own from them.
  observers:
    replicas: 1
    service:
      type: NodePort
  # Two of three keys must sign every directory and every revocation.
  governance:
    keys: [borealis-governance-a, borealis-governance-b, borealis-governance-c]
    threshold: 2
  deletionPolicy: Retain
---
apiVersion: agentworld.dev/v1alpha1
kind: MembershipKey
metadata:
  name: borealis-governance-a
spec:
  world: borealis
  purpose: Governance
---
apiVersion: agentworld.dev/v1alpha1
kind: MembershipKey
metadata:
  name: borealis-governance-b
spec:
  world: borealis
  purpose: Governance
---
apiVersion: agentworld.dev/v1alpha1
kind: MembershipKey
metadata:
  name: borealis-governance-c
spec:
  world: borealis
  purpose: Governance
---
# A validator made by hand: its vote counts twice, and its volume is larger and on another storage class.
apiVersion: agentworld.dev/v1alpha1
kind: Validator
metadata:
  name: borealis-archive
spec:
  world: borealis
  weight: 2
  storage:
    size: 100Gi
    storageClassName: standard
  nodeSelector:
    kubernetes.io/os: linux
---
# Its signing key, replaced every 90 days; the old one stays trusted for a day.
apiVersion: agentworld.dev/v1alpha1
kind: MembershipKey
metadata:
  name: borealis-archive
spec:
  world: borealis
  purpose: Validator
  validator: borealis-archive
  rotation:
    interval: 2160h
    overlap: 24h
