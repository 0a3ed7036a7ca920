# The agents read the token and the CA from files, so they follow a rotation without a restart.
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
            - {name: WORLD}  # keeps this variable before the one that refers to it
            - {name: AGENTWORLD_GATEWAY, value: "https://$(WORLD)-gateway:8080"}
            - {name: AGENTWORLD_TOKEN_FILE, value: /gateway/token}
            - {name: AGENTWORLD_CA_FILE, value: /gateway/ca.crt}
          volumeMounts:
            - {name: gateway, mountPath: /gateway, readOnly: true}
      volumes:
        - name: gateway
          projected:
            sources:
              - secret: {name: town-token-folk, items: [{key: token, path: token}]}
              # Keep the items. Without them, the pod also gets the private key of the gateway's certificate.
              - secret: {name: town-tls, items: [{key: ca.crt, path: ca.crt}]}
