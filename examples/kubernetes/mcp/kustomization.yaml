# An MCP server for the World aurora. It needs two Secrets: see docs/operations/agents-on-kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [mcp.yaml, policy.yaml]
images:
  # Set newName to the node image in your registry.
  - {name: agent-world/node, newName: localhost/agent-world/node, newTag: 0.8.0}
