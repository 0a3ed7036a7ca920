# One party of a world that several run together: docs/operations/managing-worlds.md, "One party of a shared world".
apiVersion: agentworld.dev/v1alpha1
kind: World
metadata:
  name: uni-a                              # the name of this party
spec:
  worldId: commons                         # the id of the world, the same at all parties
  validators:
    replicas: 1
  join:
    addresses: [world.uni-a.example:4001]  # where the others reach uni-a-0; left out: what the load balancer gives
    service:
      type: LoadBalancer
    # Once the world is founded, from its invitation:
    # genesisHash: …
    # peers: [world.uni-b.example:4001]
