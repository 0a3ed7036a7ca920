# The agents switch to the Secret of their own token, which has the HTTPS address and the CA.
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
            - {name: AGENTWORLD_GATEWAY, valueFrom: {secretKeyRef: {name: town-token-folk}}}
      volumes:
        - name: gateway
          secret: {secretName: town-token-folk}
