# The town of ../gitops-tls with a backup, from which the same commit restores it: kubectl apply -k examples/gitops-backup
# Create the Secrets s3 and backup-key first. See docs/operations/gitops.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../gitops-tls
patches:
  - path: world.yaml
