# Forty agents in one pod. Their keys derive from the Secret town-folk, so a new pod controls the same agents.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: folk
spec:
  replicas: 1
  strategy: {type: Recreate}  # two pods would act for the same agents
  selector:
    matchLabels: {app.kubernetes.io/name: folk}
  template:
    metadata:
      labels: {app.kubernetes.io/name: folk}
      annotations:
        kubectl.kubernetes.io/default-container: folk
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: folk
          image: agent-world/node
          command: [tini, --, python, /app/folk.py, --wait]
          env:
            - {name: AGENTWORLD_GATEWAY, valueFrom: {secretKeyRef: {name: town-token-default, key: gateway}}}
            - {name: AGENTWORLD_TOKEN_FILE, value: /gateway/token}
            - {name: AGENTWORLD_CA_FILE, value: /gateway/ca.crt}  # read only if the World has TLS
            - {name: AGENTWORLD_KEY_SEED_FILE, value: /keys/seed}
          # Admission policies may require probes. The container has no state that they could check.
          livenessProbe: {exec: {command: ["true"]}, periodSeconds: 600, timeoutSeconds: 30}
          readinessProbe: {exec: {command: ["true"]}, periodSeconds: 10, timeoutSeconds: 10}
          resources:
            requests: {cpu: 20m, memory: 64Mi}
            limits: {cpu: "1", memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: source, mountPath: /app, readOnly: true}
            - {name: gateway, mountPath: /gateway, readOnly: true}
            - {name: keys, mountPath: /keys, readOnly: true}
      volumes:
        - name: source
          configMap: {name: folk-src}
        - name: gateway
          secret: {secretName: town-token-default}
        - name: keys
          secret: {secretName: town-folk}
