# A World for production, with TLS, a token for each kind of client, and an Ingress. It also has custom resource limits,
# timings and scheduling, three governance keys, and one manually created Validator.
# The Ingress needs a certificate in the Secret borealis-public-tls, for example from cert-manager.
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
      env:
        - name: HTTPS_PROXY
          valueFrom: {secretKeyRef: {name: proxy, key: url, optional: true}}
      volumes: [{name: company, configMap: {name: company-files, optional: true}}]
      volumeMounts: [{name: company, mountPath: /etc/company}]
      # For workload identity on EKS, add eks.amazonaws.com/role-arn.
      serviceAccountAnnotations: {example.com/team: games}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {agentworld.dev/world: borealis, app.kubernetes.io/component: validator}
  # These two fields and storage.snapshotInterval are fixed when the world is created, and cannot be changed later.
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
    # To back up with the validators' cloud role instead of an access key:
    # objectStore: {bucket: worlds, region: eu-west-1, credentials: WorkloadIdentity}
  # To trust a private CA for the bucket, alert sinks and restores:
  # trust: {caBundle: {configMapKeyRef: {name: company-ca, key: ca.crt}}}
  # Two or more gateways get a PodDisruptionBudget.
  gateway:
    replicas: 2
    service:
      type: ClusterIP
      port: 443
    # The certificate for borealis-gateway, which agents in the cluster verify. The Ingress has its own.
    tls: {}  # generated; for your own certificate, set secretRef: {name: borealis-tls}
    # The operator generates the Secrets borealis-token-agents and borealis-token-auditors.
    access:
      tokens:
        - {name: agents, role: Submit}
        - {name: auditors, role: Read}
    # ingress-nginx is retired. If the cluster has a Gateway, use httpRoute instead: docs/operations/exposing-a-world.md
    ingress:
      className: nginx
      host: borealis.example.com
      tls:
        secretRef: {name: borealis-public-tls}
    # Admit the Ingress controller, and the pods of this namespace.
    networkPolicyPeers:
      - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: ingress-nginx}}
      - podSelector: {}
    rateLimit:
      requestsPerSecond: 500
      burst: 1000
  # Observers follow the world without voting. The NodePort lets users outside the cluster connect their own observers.
  observers:
    replicas: 1
    service:
      type: NodePort
  # Add the peer id of each external observer to allowedPeers.
  network:
    allowedPeers: []
  # Two of the three governance keys must sign every membership change and every key revocation.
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
# A manually created Validator, with twice the voting weight and a larger volume of a different storage class.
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
# The signing key of that Validator. It is rotated every 90 days, and the old key stays trusted for one day.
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
