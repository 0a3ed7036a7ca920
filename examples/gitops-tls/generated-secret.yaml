# The operator generates this Secret. Kustomize does not apply the placeholder, but adds a namePrefix to references to it.
apiVersion: v1
kind: Secret
metadata:
  name: town-token-folk
  annotations: {config.kubernetes.io/local-config: "true"}
