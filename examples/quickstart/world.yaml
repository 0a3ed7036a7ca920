# A World with four validators and one gateway. Four is the minimum that tolerates one Byzantine (malicious) validator.
# The same file works with `kubectl apply -f` and with `agentworld up -f`.
apiVersion: agentworld.dev/v1alpha1
kind: World
metadata: {name: aurora}
spec:
  validators: {replicas: 4}
