# One Secret has the address, the token and the CA. The agents read the last two from files, so they follow a rotation.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: folk
spec:
  template:
    spec:
      containers:
        - name: folk
          env:
            - name: AGENTWORLD_GATEWAY
              value: null
              valueFrom: {secretKeyRef: {name: town-token-folk, key: gateway}}
            - {name: AGENTWORLD_TOKEN_FILE, value: /gateway/token}
            - {name: AGENTWORLD_CA_FILE, value: /gateway/ca.crt}
          volumeMounts:
            - {name: gateway, mountPath: /gateway, readOnly: true}
      volumes:
        - name: gateway
          secret: {secretName: town-token-folk}
