# The town of ../gitops with TLS, and with a token of its own for the agents: kubectl apply -k examples/gitops-tls
# See docs/operations/gitops.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../gitops
  - generated-secret.yaml
patches:
  - path: world.yaml
  - path: folk.yaml
