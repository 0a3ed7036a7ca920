# The fields that name another resource. Kustomize updates them when it renames that resource, for example by a namePrefix
# or by the content hash of a generated ConfigMap.
nameReference:
  - kind: ConfigMap
    fieldSpecs:
      - {group: agentworld.dev, kind: World, path: spec/gateway/template/env/valueFrom/configMapKeyRef/name}
      - {group: agentworld.dev, kind: World, path: spec/gateway/template/volumes/configMap/name}
      - {group: agentworld.dev, kind: World, path: spec/genesis/modules/artifact/configMapKeyRef/name}
      - {group: agentworld.dev, kind: World, path: spec/genesis/state/configMapKeyRef/name}
      - {group: agentworld.dev, kind: World, path: spec/observers/template/env/valueFrom/configMapKeyRef/name}
      - {group: agentworld.dev, kind: World, path: spec/observers/template/volumes/configMap/name}
      - {group: agentworld.dev, kind: World, path: spec/trust/caBundle/configMapKeyRef/name}
      - {group: agentworld.dev, kind: World, path: spec/validators/template/env/valueFrom/configMapKeyRef/name}
      - {group: agentworld.dev, kind: World, path: spec/validators/template/volumes/configMap/name}
      - {group: agentworld.dev, kind: Validator, path: spec/env/valueFrom/configMapKeyRef/name}
      - {group: agentworld.dev, kind: Validator, path: spec/volumes/configMap/name}
      - {group: agentworld.dev, kind: WorldModule, path: spec/source/configMapRef/name}
  - kind: Secret
    fieldSpecs:
      - {group: agentworld.dev, kind: World, path: spec/agentKeySecrets}
      - {group: agentworld.dev, kind: World, path: spec/gateway/access/tokens/secretRef/name}
      - {group: agentworld.dev, kind: World, path: spec/gateway/ingress/tls/secretRef/name}
      - {group: agentworld.dev, kind: World, path: spec/gateway/template/env/valueFrom/secretKeyRef/name}
      - {group: agentworld.dev, kind: World, path: spec/gateway/template/volumes/secret/secretName}
      - {group: agentworld.dev, kind: World, path: spec/gateway/tls/secretRef/name}
      - {group: agentworld.dev, kind: World, path: spec/image/pullSecrets/name}
      - {group: agentworld.dev, kind: World, path: spec/observers/template/env/valueFrom/secretKeyRef/name}
      - {group: agentworld.dev, kind: World, path: spec/observers/template/volumes/secret/secretName}
      - {group: agentworld.dev, kind: World, path: spec/restore/from/secretRef/name}
      - {group: agentworld.dev, kind: World, path: spec/restore/identityRef/name}
      - {group: agentworld.dev, kind: World, path: spec/revocation/delivery/sinks/alertmanager/secretRef/name}
      - {group: agentworld.dev, kind: World, path: spec/revocation/delivery/sinks/webhook/secretRef/name}
      - {group: agentworld.dev, kind: World, path: spec/storage/objectStore/secretRef/name}
      - {group: agentworld.dev, kind: World, path: spec/validators/template/env/valueFrom/secretKeyRef/name}
      - {group: agentworld.dev, kind: World, path: spec/validators/template/volumes/secret/secretName}
      - {group: agentworld.dev, kind: Validator, path: spec/env/valueFrom/secretKeyRef/name}
      - {group: agentworld.dev, kind: Validator, path: spec/identity/secretRef/name}
      - {group: agentworld.dev, kind: Validator, path: spec/volumes/secret/secretName}
      - {group: agentworld.dev, kind: MembershipKey, path: spec/secretRef/name}
  - kind: World
    group: agentworld.dev
    fieldSpecs:
      - {group: agentworld.dev, kind: Validator, path: spec/world}
      - {group: agentworld.dev, kind: MembershipKey, path: spec/world}
      - {group: agentworld.dev, kind: WorldModule, path: spec/world}
      - {group: agentworld.dev, kind: AgentKey, path: spec/world}
  - kind: Validator
    group: agentworld.dev
    fieldSpecs:
      - {group: agentworld.dev, kind: MembershipKey, path: spec/validator}
  - kind: MembershipKey
    group: agentworld.dev
    fieldSpecs:
      - {group: agentworld.dev, kind: World, path: spec/governance/keys}
  - kind: PriorityClass
    fieldSpecs:
      - {group: agentworld.dev, kind: World, path: spec/gateway/template/priorityClassName}
      - {group: agentworld.dev, kind: World, path: spec/observers/template/priorityClassName}
      - {group: agentworld.dev, kind: World, path: spec/validators/template/priorityClassName}
      - {group: agentworld.dev, kind: Validator, path: spec/priorityClassName}
  - kind: StorageClass
    fieldSpecs:
      - {group: agentworld.dev, kind: World, path: spec/validators/template/storage/storageClassName}
      - {group: agentworld.dev, kind: Validator, path: spec/storage/storageClassName}
  - kind: IngressClass
    fieldSpecs:
      - {group: agentworld.dev, kind: World, path: spec/gateway/ingress/className}
  - kind: Gateway
    group: gateway.networking.k8s.io
    fieldSpecs:
      - {group: agentworld.dev, kind: World, path: spec/gateway/httpRoute/parentRefs/name}
