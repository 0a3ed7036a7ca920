# Replays the World aurora in four parts. The ConfigMap `audit` has GENESIS and HEIGHT; see docs/operations/auditing.md.
apiVersion: batch/v1
kind: Job
metadata: {name: audit}
spec:
  completionMode: Indexed
  completions: 4
  parallelism: 4
  backoffLimitPerIndex: 6  # for exit code 3, which means that the gateway did not respond, and for a killed process
  podFailurePolicy:
    rules:
      - {action: Ignore, onPodConditions: [{type: DisruptionTarget, status: "True"}]}  # repeats an evicted part
      - {action: FailIndex, onExitCodes: {containerName: audit, operator: In, values: [1, 2, 4]}}  # the others continue
  template:
    metadata:
      labels: {app.kubernetes.io/name: audit}
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: audit
          image: localhost/agent-world/node:0.8.0
          command:
            - sh
            - -c
            - >-
              exec agentworld verify --genesis-hash "$GENESIS" --output json
              --from $((JOB_COMPLETION_INDEX * HEIGHT / PARTS + 1))
              --to $(((JOB_COMPLETION_INDEX + 1) * HEIGHT / PARTS))
              2>/tmp/termination-log
          terminationMessagePath: /tmp/termination-log  # keeps warnings out of the log, which has only the result
          envFrom: [{configMapRef: {name: audit}}]
          env:
            - {name: PARTS, value: "4"}  # equal to `completions`
            - {name: AGENTWORLD_GATEWAY, valueFrom: {secretKeyRef: {name: aurora-token-default, key: gateway}}}
            - {name: AGENTWORLD_TOKEN_FILE, value: /gateway/token}
            - {name: AGENTWORLD_CA_FILE, value: /gateway/ca.crt}  # read only if the World has TLS
          # Admission policies may require probes. The container has no state that they could check.
          livenessProbe: {exec: {command: ["true"]}, periodSeconds: 600, timeoutSeconds: 30}
          readinessProbe: {exec: {command: ["true"]}, periodSeconds: 10, timeoutSeconds: 10}
          resources:
            requests: {cpu: 100m, memory: 256Mi}
            limits: {cpu: "4", memory: 2Gi}  # each pod starts as many jobs as its limits allow
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: gateway, mountPath: /gateway, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: gateway
          secret: {secretName: aurora-token-default}
        - name: tmp
          emptyDir: {}
