apiVersion: agentworld.dev/v1alpha1
kind: World
metadata:
  name: town
spec:
  gateway:
    tls: {}  # the operator generates a CA and a certificate, and renews both
    access:
      tokens:
        - {name: folk, role: Submit, generation: 1}  # generated in the Secret town-token-folk; increase generation to rotate
