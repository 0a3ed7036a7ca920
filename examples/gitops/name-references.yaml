# Kustomize appends a content hash to the name of a generated ConfigMap. This makes it update the name in WorldModules too.
nameReference:
  - kind: ConfigMap
    fieldSpecs:
      - {group: agentworld.dev, kind: WorldModule, path: spec/source/configMapRef/name}
