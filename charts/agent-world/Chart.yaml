apiVersion: v2
name: agent-world
description: The operator that runs deterministic, replayable worlds for agents from World, Validator and MembershipKey resources
type: application
version: 0.2.0
appVersion: "0.2.0"
kubeVersion: ">=1.29.0-0"
keywords: [agents, worlds, consensus, replay, operator]
annotations:
  artifacthub.io/license: Apache-2.0
