apiVersion: agentworld.dev/v1alpha1
kind: World
metadata: {name: aurora}
spec:
  validators: {replicas: 4}
---
apiVersion: agentworld.dev/v1alpha1
kind: WorldModule
metadata: {name: lake}
spec:
  world: aurora
  source: {configMapRef: {name: lake-src}, entry: lake.py}
