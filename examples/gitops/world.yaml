apiVersion: agentworld.dev/v1alpha1
kind: World
metadata:
  name: town
spec:
  validators:
    replicas: 1  # use 4 to tolerate the failure of one validator
  agentKeySecrets: [town-folk]  # the operator generates this Secret, so no key is stored in git
