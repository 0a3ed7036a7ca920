# The town of ../gitops with TLS, tokens and a closed peer network: kubectl apply -k examples/gitops-tls
# See docs/operations/gitops.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../gitops
  - generated-secret.yaml
patches:
  - path: world.yaml
  - path: folk.yaml
