# One party of a shared world, which several parties run together. See docs/operations/multi-party-worlds.md.
apiVersion: agentworld.dev/v1alpha1
kind: World
metadata:
  name: uni-a                              # the name of this party
spec:
  worldId: commons                         # the id of the shared world; all parties use the same id
  validators:
    replicas: 1
  join:
    addresses: [world.uni-a.example:4001]  # public address of uni-a-0; defaults to the load balancer's address
    service:
      type: LoadBalancer
    # Once a party has bootstrapped the world with your card, or has submitted its admission, copy these fields
    # from the output of `agentworld invite`:
    # genesisHash: …
    # peers: [world.uni-b.example:4001]
