# The README's World with its rules: kubectl apply -k examples/lake
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [world.yaml]
configMapGenerator:
  - name: lake-src
    files: [lake.py]
    options: {disableNameSuffixHash: true}
