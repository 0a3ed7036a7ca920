apiVersion: v2
name: agent-world
description: A Kubernetes operator that runs deterministic, replayable multi-agent simulations
type: application
version: 0.8.0
appVersion: "0.8.0"
kubeVersion: ">=1.29.0-0"
keywords: [agents, worlds, consensus, replay, operator]
annotations:
  artifacthub.io/license: Apache-2.0
  artifacthub.io/category: ai-machine-learning
  artifacthub.io/operator: "true"
