# The town's sources as ConfigMaps, for ../gitops. Rules and agents are separate, so that new rules restart no pod.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
configMapGenerator:
  - {name: town-src, files: [town.py]}
  - {name: looks-src, files: [looks.py]}
  - {name: folk-src, files: [folk.py, people.py]}
