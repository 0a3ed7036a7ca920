# The town, its rules and its agents: kubectl apply -k examples/gitops
# See docs/operations/gitops.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../town
  - world.yaml
  - rules.yaml
  - folk.yaml
  - folk-policy.yaml
  - generated-secret.yaml
configurations:
  - name-references.yaml
images:
  # Set newName to the node image in your registry.
  - {name: agent-world/node, newName: localhost/agent-world/node, newTag: 0.8.0}
