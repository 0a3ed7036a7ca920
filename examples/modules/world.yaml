# A World with two modules in its genesis. Both are active from block 1.
#
# For a local world, the directories `counter` and `market` next to this file take the place of the ConfigMaps:
#   agentworld up -f examples/modules/world.yaml
#
# On Kubernetes, create the ConfigMaps from the same directories. They are not needed once the World is initialized:
#   kubectl create configmap counter --from-file=examples/modules/counter/
#   kubectl create configmap market --from-file=examples/modules/market/
#   kubectl apply -f examples/modules/world.yaml
apiVersion: agentworld.dev/v1alpha1
kind: World
metadata: {name: bazaar}
spec:
  validators: {replicas: 4}
  genesis:
    modules:
      - moduleId: counter
        version: 1.0.0
        artifact:
          configMapKeyRef: {name: counter, key: counter.wasm}
      - moduleId: market
        version: 1.0.0
        artifact:
          configMapKeyRef: {name: market, key: market.wasm}
