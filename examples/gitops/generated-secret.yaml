# The operator generates these Secrets. Kustomize does not apply the placeholders, but adds a namePrefix to references to them.
apiVersion: v1
kind: Secret
metadata:
  name: town-folk
  annotations: {config.kubernetes.io/local-config: "true"}
---
apiVersion: v1
kind: Secret
metadata:
  name: town-token-default
  annotations: {config.kubernetes.io/local-config: "true"}
