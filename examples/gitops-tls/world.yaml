apiVersion: agentworld.dev/v1alpha1
kind: World
metadata:
  name: town
spec:
  gateway:
    tls:
      # An existing Secret with tls.crt, tls.key and ca.crt, for the host name town-gateway.
      # With cert-manager, create a Certificate with secretName: town-tls and dnsNames: [town-gateway], from a CA issuer.
      secretRef: {name: town-tls}
    access:
      anonymous: None
      tokens:
        - {name: folk, role: Submit, generation: 1}  # generated in the Secret town-token-folk; increase generation to rotate
  network:
    peers: Members
