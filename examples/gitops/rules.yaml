apiVersion: agentworld.dev/v1alpha1
kind: WorldModule
metadata:
  name: town
spec:
  world: town
  source:
    configMapRef: {name: town-src}
    entry: town.py
  parameters:
    TAX: 20
  approval: Automatic
---
apiVersion: agentworld.dev/v1alpha1
kind: WorldModule
metadata:
  name: looks
spec:
  world: town
  source:
    configMapRef: {name: looks-src}
    entry: looks.py
  approval: Automatic
