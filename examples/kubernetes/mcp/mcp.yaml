apiVersion: apps/v1
kind: Deployment
metadata:
  name: aurora-mcp
spec:
  replicas: 1
  strategy: {type: Recreate}  # two pods would act for the same agents, and would not share their sessions
  selector:
    matchLabels: {app.kubernetes.io/name: aurora-mcp}
  template:
    metadata:
      labels: {app.kubernetes.io/name: aurora-mcp}
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: mcp
          image: agent-world/node
          args:
            - mcp
            - --agent=ada,bob
            - --http=8000
            - --host=0.0.0.0
            - --allow-host=aurora-mcp,aurora-mcp.$(NAMESPACE)
            - --allow-host=aurora-mcp.$(NAMESPACE).svc,aurora-mcp.$(NAMESPACE).svc.cluster.local
            - --tokens=/tokens
          env:
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: AGENTWORLD_GATEWAY, valueFrom: {secretKeyRef: {name: aurora-token-default, key: gateway}}}
            - {name: AGENTWORLD_TOKEN_FILE, value: /gateway/token}
            - {name: AGENTWORLD_CA_FILE, value: /gateway/ca.crt}  # read only if the World has TLS
            - {name: AGENTWORLD_KEY_SEED_FILE, value: /keys/seed}
          ports:
            - {name: http, containerPort: 8000}
          livenessProbe:
            tcpSocket: {port: http}
            initialDelaySeconds: 60
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 5
            timeoutSeconds: 3
          resources:
            requests: {cpu: 10m, memory: 128Mi}
            limits: {cpu: "1", memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: gateway, mountPath: /gateway, readOnly: true}
            - {name: keys, mountPath: /keys, readOnly: true}
            - {name: tokens, mountPath: /tokens, readOnly: true}
      volumes:
        - name: gateway
          secret: {secretName: aurora-token-default}
        - name: keys
          secret: {secretName: aurora-models}  # listed in the World's spec.agentKeySecrets
        - name: tokens
          secret: {secretName: aurora-mcp-tokens}
---
apiVersion: v1
kind: Service
metadata:
  name: aurora-mcp
spec:
  selector: {app.kubernetes.io/name: aurora-mcp}
  ports:
    - {name: http, port: 8000, targetPort: http}
