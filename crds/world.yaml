# Made from node/agentworld_core/manifests by hack/generate-resources; edit those.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: worlds.agentworld.dev
spec:
  group: agentworld.dev
  scope: Namespaced
  names:
    kind: World
    listKind: WorldList
    plural: worlds
    singular: world
    shortNames: [aw]
    categories: [agentworld]
  versions:
  - name: v1alpha1
    served: true
    storage: true
    subresources:
      status: {}
      scale:
        specReplicasPath: .spec.validators.replicas
        statusReplicasPath: .status.validators.ready
        labelSelectorPath: .status.selector
    additionalPrinterColumns:
    - name: Ready
      type: string
      jsonPath: .status.conditions[?(@.type=="Ready")].status
      description: Whether it does what it is for.
    - name: Phase
      type: string
      jsonPath: .status.phase
      description: The conditions in one word.
    - name: Validators
      type: string
      jsonPath: .status.validators.summary
      description: Validators that are ready, of those that should be.
    - name: Height
      type: integer
      jsonPath: .status.head.height
      description: Height of the committed head.
      format: int64
    - name: Writer
      type: string
      jsonPath: .status.sequencer.holder
      description: The validator that orders the actions.
    - name: Age
      type: date
      jsonPath: .metadata.creationTimestamp
      description: Time since it was created.
    - name: Backup
      type: date
      jsonPath: .status.storage.bucketTime
      description: How old the last complete copy in the bucket is.
    - name: State root
      type: string
      jsonPath: .status.head.stateRoot
      description: Root of the state at the head.
      priority: 1
    - name: Epoch
      type: integer
      jsonPath: .status.directory.epoch
      description: Epoch of the directory in force.
      format: int64
      priority: 1
    - name: Revoked
      type: integer
      jsonPath: .status.revokedKeys
      description: Keys that are revoked.
      format: int64
      priority: 1
    - name: Converged
      type: string
      jsonPath: .status.conditions[?(@.type=="RevocationsConverged")].status
      description: Whether all nodes know the same revoked keys.
      priority: 1
    - name: Dead letters
      type: integer
      jsonPath: .status.deadLetters
      description: Alerts that could not be delivered.
      format: int64
      priority: 1
    - name: Votes
      type: string
      jsonPath: .status.validators.votes
      description: In a shared world, the votes that can be given, of all parties.
      priority: 1
    schema:
      openAPIV3Schema:
        description: 'A World is a deterministic, replayable world for agents: its validators, its writer, its gateway and
          its membership.'
        type: object
        required: [spec]
        properties:
          apiVersion:
            description: 'Version of this schema: agentworld.dev/v1alpha1.'
            type: string
          kind:
            description: Kind of this resource.
            type: string
          metadata:
            type: object
          spec:
            description: What the world should be.
            type: object
            properties:
              worldId:
                description: Id of the world on the network and in every signature; the name of this resource when absent.
                  Immutable.
                type: string
                maxLength: 63
                x-kubernetes-validations:
                - rule: self.matches(r'^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$')
                  message: 'is not an id: use 1 to 63 lower-case letters, digits or ''-'', and begin and end with a letter
                    or digit'
              image:
                description: Image of the node pods; each part that is absent is the one the operator was installed with.
                type: object
                properties:
                  repository:
                    description: Repository, with registry when it is not the default one.
                    type: string
                    maxLength: 255
                    x-kubernetes-validations:
                    - rule: self.matches(r'^[a-zA-Z0-9][a-zA-Z0-9._:/-]*$')
                      message: 'is not an image repository: use letters, digits and . _ : / -, such as registry.example.com/node'
                  tag:
                    description: Tag; not used when a digest is given.
                    type: string
                    maxLength: 128
                    x-kubernetes-validations:
                    - rule: self.matches(r'^[A-Za-z0-9_][A-Za-z0-9._-]*$')
                      message: 'is not an image tag: use letters, digits and . _ -, and do not begin with . or -'
                  digest:
                    description: Digest; it wins over the tag.
                    type: string
                    maxLength: 71
                    x-kubernetes-validations:
                    - rule: self.matches(r'^sha256:[0-9a-f]{64}$')
                      message: 'is not a digest: use sha256: followed by 64 lower-case hex digits'
                  pullPolicy:
                    description: When the image is pulled.
                    type: string
                    maxLength: 32
                    enum: [Always, IfNotPresent, Never]
                  pullSecrets:
                    description: Secrets with credentials for the registry.
                    type: array
                    maxItems: 16
                    x-kubernetes-list-type: map
                    x-kubernetes-list-map-keys: [name]
                    items:
                      description: A Secret of this namespace.
                      type: object
                      required: [name]
                      properties:
                        name:
                          description: Name of the Secret.
                          type: string
                          maxLength: 253
                          minLength: 1
              genesis:
                description: 'How the world begins; empty and without modules when absent. Immutable once the world is initialized:
                  from then on it has its genesis, a document on which every block hangs.'
                type: object
                properties:
                  modules:
                    description: Modules, which are programs with rules of the world, that are active from the first block.
                      Their code and manifests become part of the genesis, 896 KiB together; larger ones are brought in later,
                      by agentworld module publish. The ConfigMaps are not needed any more once the world is initialized.
                    type: array
                    maxItems: 64
                    x-kubernetes-list-type: map
                    x-kubernetes-list-map-keys: [moduleId]
                    items:
                      description: 'One module. Its manifest lies beside its code: for the key counter.wasm under counter.json,
                        or else manifest.json.'
                      type: object
                      required: [moduleId, version, artifact]
                      properties:
                        moduleId:
                          description: Id of the module, as in its manifest.
                          type: string
                          maxLength: 63
                          x-kubernetes-validations:
                          - rule: self.matches(r'^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$')
                            message: 'is not an id: use 1 to 63 lower-case letters, digits or ''-'', and begin and end with
                              a letter or digit'
                        version:
                          description: Version of the module, as in its manifest, such as 1.0.0.
                          type: string
                          maxLength: 32
                          x-kubernetes-validations:
                          - rule: self.matches(r'^[0-9A-Za-z][0-9A-Za-z.+-]*$')
                            message: 'is not a version: use letters, digits and . + -, such as 1.0.0'
                        artifact:
                          description: Where its WebAssembly code comes from.
                          type: object
                          properties:
                            configMapKeyRef:
                              description: A key of a ConfigMap in the namespace of this resource.
                              type: object
                              required: [name, key]
                              properties:
                                name:
                                  description: Name of the ConfigMap.
                                  type: string
                                  maxLength: 253
                                  minLength: 1
                                key:
                                  description: Key in binaryData, as kubectl create configmap --from-file puts it.
                                  type: string
                                  maxLength: 253
                                  x-kubernetes-validations:
                                  - rule: self.matches(r'^[-._a-zA-Z0-9]+$')
                                    message: 'is not the name of an entry: use a-z A-Z 0-9 - . _'
                            blob:
                              description: 'Content id (BLAKE3, 64 hex digits), which is looked for in the ConfigMaps of this
                                namespace with the label agentworld.dev/artifact: "true".'
                              type: string
                              maxLength: 64
                              x-kubernetes-validations:
                              - rule: self.matches(r'^[0-9a-f]{64}$')
                                message: 'is not a content id: use 64 lower-case hex digits'
                          x-kubernetes-validations:
                          - rule: has(self.configMapKeyRef) != has(self.blob)
                            message: 'name exactly one source: configMapKeyRef or blob'
                  beat:
                    description: Time from one beat of the world to the next, on which modules act when nobody else does;
                      0s for none. Beats make blocks only while an active module subscribes to step.beat. Fixed by the genesis,
                      1s in a new world. A duration such as 500ms, 15s, 1m30s or 24h.
                    type: string
                    minLength: 2
                    maxLength: 32
                    x-kubernetes-validations:
                    - rule: (self == '' || !self.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$'))
                        || (duration(self) == duration('0s') || duration(self) >= duration('100ms') && duration(self) <= duration('24h'))
                      message: must lie between 100ms and 24h, or be 0s
                    - rule: self.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$')
                      message: 'is not a duration: use h, m, s or ms in this order, such as 720h (30 days), 1m30s or 500ms'
                  state:
                    description: 'State to begin with: what another world had at a height, in the file that agentworld fork
                      makes. The worldId must be another one. Agents keep their keys.'
                    type: object
                    properties:
                      configMapKeyRef:
                        description: A key of a ConfigMap in the namespace of this resource.
                        type: object
                        required: [name, key]
                        properties:
                          name:
                            description: Name of the ConfigMap.
                            type: string
                            maxLength: 253
                            minLength: 1
                          key:
                            description: Key in binaryData, as kubectl create configmap --from-file puts it.
                            type: string
                            maxLength: 253
                            x-kubernetes-validations:
                            - rule: self.matches(r'^[-._a-zA-Z0-9]+$')
                              message: 'is not the name of an entry: use a-z A-Z 0-9 - . _'
                      blob:
                        description: 'Content id (BLAKE3, 64 hex digits), which is looked for in the ConfigMaps of this namespace
                          with the label agentworld.dev/artifact: "true".'
                        type: string
                        maxLength: 64
                        x-kubernetes-validations:
                        - rule: self.matches(r'^[0-9a-f]{64}$')
                          message: 'is not a content id: use 64 lower-case hex digits'
                    x-kubernetes-validations:
                    - rule: has(self.configMapKeyRef) != has(self.blob)
                      message: 'name exactly one source: configMapKeyRef or blob'
                  rules:
                    description: 'Protocol version, which defines the result of every action. Default: the newest, but 3 on
                      Kubernetes if image differs from the operator''s and maxStateBytes is absent. Nodes that do not support
                      it exit with newer_format. Fixed by the genesis, 4 in a new world.'
                    type: integer
                    format: int32
                    minimum: 1
                    maximum: 4
                  maxStateBytes:
                    description: Initial maximum size of the world's state; 134217728 (128 MiB) when absent. Nodes need about
                      four times as much memory. Change it in a running world with agentworld proposal state-limit. Needs
                      rules 4. Fixed by the genesis.
                    type: integer
                    format: int64
                    minimum: 65536
                    maximum: 1099511627776
                  parameters:
                    description: Unused. Parameters of the kernel and the modules, by name; integers or text.
                    type: object
                    maxProperties: 64
                    additionalProperties:
                      x-kubernetes-int-or-string: true
                      anyOf:
                      - type: integer
                      - type: string
                      maxLength: 256
                x-kubernetes-validations:
                - rule: '!has(self.rules) || (has(self.state) ? self.rules >= 2 : self.rules != 2)'
                  message: rules 2 are for a world that begins with a state, which needs these or later ones
                - rule: '!has(self.maxStateBytes) || !has(self.rules) || self.rules >= 4'
                  message: maxStateBytes needs rules 4 or later
                default: {}
              join:
                description: Be one party of a world that several run together, and make no genesis. The name of this resource
                  is that of the party, and worldId that of the world. Members, threshold and fault model are then up to all
                  parties.
                type: object
                properties:
                  genesisHash:
                    description: Hash of the genesis of that world; no other is taken. While it is absent the party makes
                      its keys, shows its card and waits.
                    type: string
                    maxLength: 64
                    x-kubernetes-validations:
                    - rule: self.matches(r'^[0-9a-f]{64}$')
                      message: 'is not a content id: use 64 lower-case hex digits'
                  peers:
                    description: Addresses (host:port) of nodes of that world, to begin with. Its members are found without
                      them from then on.
                    type: array
                    maxItems: 64
                    x-kubernetes-list-type: set
                    items:
                      type: string
                      maxLength: 240
                      x-kubernetes-validations:
                      - rule: self.matches(r'^([A-Za-z0-9]([-.A-Za-z0-9]*[A-Za-z0-9])?|\[[0-9a-fA-F:.]+\]):([1-9][0-9]{0,3}|[1-5][0-9]{4}|6[0-4][0-9]{3}|65[0-4][0-9]{2}|655[0-2][0-9]|6553[0-5])$')
                        message: 'is not an address: use host:port or [ipv6]:port'
                  addresses:
                    description: 'Where the other parties reach the validators of this one (host:port): the first is that
                      of <world>-0, and so on. A validator without one has to reach a quorum of the others.'
                    type: array
                    maxItems: 100
                    x-kubernetes-list-type: set
                    items:
                      type: string
                      maxLength: 240
                      x-kubernetes-validations:
                      - rule: self.matches(r'^([A-Za-z0-9]([-.A-Za-z0-9]*[A-Za-z0-9])?|\[[0-9a-fA-F:.]+\]):([1-9][0-9]{0,3}|[1-5][0-9]{4}|6[0-4][0-9]{3}|65[0-4][0-9]{2}|655[0-2][0-9]|6553[0-5])$')
                        message: 'is not an address: use host:port or [ipv6]:port'
                  service:
                    description: On Kubernetes, the Service of each validator, to which its address is to lead. A validator
                      without an address gets that of its load balancer.
                    type: object
                    properties:
                      type:
                        description: Type of the Services. With NodePort the port of an address is the node port.
                        type: string
                        maxLength: 32
                        enum: [ClusterIP, NodePort, LoadBalancer]
                        default: LoadBalancer
                      annotations:
                        description: Annotations of the Services.
                        type: object
                        maxProperties: 32
                        additionalProperties:
                          type: string
                          maxLength: 4096
                    default: {}
              validators:
                description: The validators that the operator makes.
                type: object
                properties:
                  replicas:
                    description: How many Validators named <world>-<n> the operator keeps; 0 for only those made by hand.
                      kubectl scale changes this.
                    type: integer
                    format: int32
                    minimum: 0
                    maximum: 100
                    default: 1
                  template:
                    description: Template of their pods and volumes.
                    type: object
                    properties:
                      resources:
                        description: Requests and limits of a validator's container.
                        type: object
                        properties:
                          requests:
                            description: 'What is reserved, such as cpu: 250m and memory: 1Gi.'
                            type: object
                            maxProperties: 16
                            additionalProperties:
                              x-kubernetes-int-or-string: true
                              anyOf:
                              - type: integer
                              - type: string
                              maxLength: 32
                              x-kubernetes-validations:
                              - rule: type(self) == int || (isQuantity(self) && !self.startsWith('-'))
                                message: 'is not a quantity: use a number with an optional unit, such as 500m for CPU or 1Gi
                                  for memory'
                          limits:
                            description: 'What may be used at most, such as cpu: 2 and memory: 1Gi.'
                            type: object
                            maxProperties: 16
                            additionalProperties:
                              x-kubernetes-int-or-string: true
                              anyOf:
                              - type: integer
                              - type: string
                              maxLength: 32
                              x-kubernetes-validations:
                              - rule: type(self) == int || (isQuantity(self) && !self.startsWith('-'))
                                message: 'is not a quantity: use a number with an optional unit, such as 500m for CPU or 1Gi
                                  for memory'
                        default:
                          requests:
                            cpu: 100m
                            memory: 256Mi
                          limits:
                            cpu: '2'
                            memory: 1Gi
                      env:
                        description: More environment variables of the node, such as HTTPS_PROXY.
                        type: array
                        maxItems: 32
                        x-kubernetes-list-type: map
                        x-kubernetes-list-map-keys: [name]
                        items:
                          description: An environment variable.
                          type: object
                          required: [name]
                          properties:
                            name:
                              description: Name of the variable.
                              type: string
                              maxLength: 128
                              minLength: 1
                              x-kubernetes-validations:
                              - rule: self.matches(r'^[A-Za-z_][A-Za-z0-9_]*$')
                                message: 'is not a variable name: use letters, digits and ''_'', and do not begin with a digit'
                            value:
                              description: Its value.
                              type: string
                              maxLength: 4096
                      nodeSelector:
                        description: Labels that a cluster node must have to run the pod.
                        type: object
                        maxProperties: 32
                        additionalProperties:
                          type: string
                          maxLength: 63
                      tolerations:
                        description: Taints of cluster nodes that the pod tolerates.
                        type: array
                        maxItems: 32
                        x-kubernetes-list-type: atomic
                        items:
                          description: A taint that is tolerated.
                          type: object
                          properties:
                            key:
                              description: Key of the taint; every key when empty, with operator Exists.
                              type: string
                              maxLength: 316
                            operator:
                              description: Equal compares the value, Exists does not. Equal when absent.
                              type: string
                              maxLength: 32
                              enum: [Equal, Exists]
                            value:
                              description: Value of the taint.
                              type: string
                              maxLength: 63
                            effect:
                              description: Effect of the taint; every effect when absent.
                              type: string
                              maxLength: 32
                              enum: [NoSchedule, PreferNoSchedule, NoExecute]
                            tolerationSeconds:
                              description: How long the pod stays on a node with a NoExecute taint; for ever when absent.
                              type: integer
                              format: int64
                              minimum: 0
                              maximum: 9007199254740991
                      affinity:
                        description: Where the pod must or should be placed.
                        type: object
                        properties:
                          nodeAffinity:
                            description: Cluster nodes by their labels.
                            type: object
                            properties:
                              requiredDuringSchedulingIgnoredDuringExecution:
                                description: Must hold when the pod is placed.
                                type: object
                                required: [nodeSelectorTerms]
                                properties:
                                  nodeSelectorTerms:
                                    description: At least one of these must hold.
                                    type: array
                                    maxItems: 16
                                    x-kubernetes-list-type: atomic
                                    minItems: 1
                                    items:
                                      description: Conditions that must all hold.
                                      type: object
                                      properties:
                                        matchExpressions:
                                          description: Conditions on labels of the node.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: One condition on a label or a field of a node.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: The label or the field.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: How it is compared.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist, Gt, Lt]
                                              values:
                                                description: Values to compare with; one for Gt and Lt, none for Exists and
                                                  DoesNotExist.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                                        matchFields:
                                          description: Conditions on fields of the node, such as metadata.name.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: One condition on a label or a field of a node.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: The label or the field.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: How it is compared.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist, Gt, Lt]
                                              values:
                                                description: Values to compare with; one for Gt and Lt, none for Exists and
                                                  DoesNotExist.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                              preferredDuringSchedulingIgnoredDuringExecution:
                                description: Should hold when the pod is placed.
                                type: array
                                maxItems: 16
                                x-kubernetes-list-type: atomic
                                items:
                                  description: A wish and its weight.
                                  type: object
                                  required: [weight, preference]
                                  properties:
                                    weight:
                                      description: How much the wish counts, 1 to 100.
                                      type: integer
                                      format: int32
                                      minimum: 1
                                      maximum: 100
                                    preference:
                                      description: Conditions that should all hold.
                                      type: object
                                      properties:
                                        matchExpressions:
                                          description: Conditions on labels of the node.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: One condition on a label or a field of a node.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: The label or the field.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: How it is compared.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist, Gt, Lt]
                                              values:
                                                description: Values to compare with; one for Gt and Lt, none for Exists and
                                                  DoesNotExist.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                                        matchFields:
                                          description: Conditions on fields of the node, such as metadata.name.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: One condition on a label or a field of a node.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: The label or the field.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: How it is compared.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist, Gt, Lt]
                                              values:
                                                description: Values to compare with; one for Gt and Lt, none for Exists and
                                                  DoesNotExist.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                          podAffinity:
                            description: Near pods that match.
                            type: object
                            properties:
                              requiredDuringSchedulingIgnoredDuringExecution:
                                description: Must hold when the pod is placed.
                                type: array
                                maxItems: 8
                                x-kubernetes-list-type: atomic
                                items:
                                  description: Pods that are meant, and what counts as one place.
                                  type: object
                                  required: [topologyKey]
                                  properties:
                                    topologyKey:
                                      description: Label of nodes that says what counts as one place, such as kubernetes.io/hostname
                                        or topology.kubernetes.io/zone.
                                      type: string
                                      maxLength: 316
                                      minLength: 1
                                    labelSelector:
                                      description: The pods that are meant; none when absent.
                                      type: object
                                      properties:
                                        matchLabels:
                                          description: Labels that must all have these values.
                                          type: object
                                          maxProperties: 32
                                          additionalProperties:
                                            type: string
                                            maxLength: 63
                                        matchExpressions:
                                          description: Conditions on labels that must all hold.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: One condition on a label.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: The label.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: How the label is compared.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist]
                                              values:
                                                description: Values for In and NotIn; empty for the others.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                                    matchLabelKeys:
                                      description: Labels of this pod whose values the other pods must have too.
                                      type: array
                                      maxItems: 16
                                      x-kubernetes-list-type: atomic
                                      items:
                                        type: string
                                        maxLength: 316
                                    mismatchLabelKeys:
                                      description: Labels of this pod whose values the other pods must not have.
                                      type: array
                                      maxItems: 16
                                      x-kubernetes-list-type: atomic
                                      items:
                                        type: string
                                        maxLength: 316
                                    namespaces:
                                      description: Namespaces of the pods that are meant; that of this resource when absent.
                                      type: array
                                      maxItems: 32
                                      x-kubernetes-list-type: atomic
                                      items:
                                        type: string
                                        maxLength: 63
                                    namespaceSelector:
                                      description: Namespaces of the pods that are meant, by label.
                                      type: object
                                      properties:
                                        matchLabels:
                                          description: Labels that must all have these values.
                                          type: object
                                          maxProperties: 32
                                          additionalProperties:
                                            type: string
                                            maxLength: 63
                                        matchExpressions:
                                          description: Conditions on labels that must all hold.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: One condition on a label.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: The label.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: How the label is compared.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist]
                                              values:
                                                description: Values for In and NotIn; empty for the others.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                              preferredDuringSchedulingIgnoredDuringExecution:
                                description: Should hold when the pod is placed.
                                type: array
                                maxItems: 8
                                x-kubernetes-list-type: atomic
                                items:
                                  description: A wish and its weight.
                                  type: object
                                  required: [weight, podAffinityTerm]
                                  properties:
                                    weight:
                                      description: How much the wish counts, 1 to 100.
                                      type: integer
                                      format: int32
                                      minimum: 1
                                      maximum: 100
                                    podAffinityTerm:
                                      description: Pods that are meant, and what counts as one place.
                                      type: object
                                      required: [topologyKey]
                                      properties:
                                        topologyKey:
                                          description: Label of nodes that says what counts as one place, such as kubernetes.io/hostname
                                            or topology.kubernetes.io/zone.
                                          type: string
                                          maxLength: 316
                                          minLength: 1
                                        labelSelector:
                                          description: The pods that are meant; none when absent.
                                          type: object
                                          properties:
                                            matchLabels:
                                              description: Labels that must all have these values.
                                              type: object
                                              maxProperties: 32
                                              additionalProperties:
                                                type: string
                                                maxLength: 63
                                            matchExpressions:
                                              description: Conditions on labels that must all hold.
                                              type: array
                                              maxItems: 16
                                              x-kubernetes-list-type: atomic
                                              items:
                                                description: One condition on a label.
                                                type: object
                                                required: [key, operator]
                                                properties:
                                                  key:
                                                    description: The label.
                                                    type: string
                                                    maxLength: 316
                                                    minLength: 1
                                                  operator:
                                                    description: How the label is compared.
                                                    type: string
                                                    maxLength: 32
                                                    enum: [In, NotIn, Exists, DoesNotExist]
                                                  values:
                                                    description: Values for In and NotIn; empty for the others.
                                                    type: array
                                                    maxItems: 32
                                                    x-kubernetes-list-type: atomic
                                                    items:
                                                      type: string
                                                      maxLength: 63
                                        matchLabelKeys:
                                          description: Labels of this pod whose values the other pods must have too.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            type: string
                                            maxLength: 316
                                        mismatchLabelKeys:
                                          description: Labels of this pod whose values the other pods must not have.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            type: string
                                            maxLength: 316
                                        namespaces:
                                          description: Namespaces of the pods that are meant; that of this resource when absent.
                                          type: array
                                          maxItems: 32
                                          x-kubernetes-list-type: atomic
                                          items:
                                            type: string
                                            maxLength: 63
                                        namespaceSelector:
                                          description: Namespaces of the pods that are meant, by label.
                                          type: object
                                          properties:
                                            matchLabels:
                                              description: Labels that must all have these values.
                                              type: object
                                              maxProperties: 32
                                              additionalProperties:
                                                type: string
                                                maxLength: 63
                                            matchExpressions:
                                              description: Conditions on labels that must all hold.
                                              type: array
                                              maxItems: 16
                                              x-kubernetes-list-type: atomic
                                              items:
                                                description: One condition on a label.
                                                type: object
                                                required: [key, operator]
                                                properties:
                                                  key:
                                                    description: The label.
                                                    type: string
                                                    maxLength: 316
                                                    minLength: 1
                                                  operator:
                                                    description: How the label is compared.
                                                    type: string
                                                    maxLength: 32
                                                    enum: [In, NotIn, Exists, DoesNotExist]
                                                  values:
                                                    description: Values for In and NotIn; empty for the others.
                                                    type: array
                                                    maxItems: 32
                                                    x-kubernetes-list-type: atomic
                                                    items:
                                                      type: string
                                                      maxLength: 63
                          podAntiAffinity:
                            description: Away from pods that match.
                            type: object
                            properties:
                              requiredDuringSchedulingIgnoredDuringExecution:
                                description: Must hold when the pod is placed.
                                type: array
                                maxItems: 8
                                x-kubernetes-list-type: atomic
                                items:
                                  description: Pods that are meant, and what counts as one place.
                                  type: object
                                  required: [topologyKey]
                                  properties:
                                    topologyKey:
                                      description: Label of nodes that says what counts as one place, such as kubernetes.io/hostname
                                        or topology.kubernetes.io/zone.
                                      type: string
                                      maxLength: 316
                                      minLength: 1
                                    labelSelector:
                                      description: The pods that are meant; none when absent.
                                      type: object
                                      properties:
                                        matchLabels:
                                          description: Labels that must all have these values.
                                          type: object
                                          maxProperties: 32
                                          additionalProperties:
                                            type: string
                                            maxLength: 63
                                        matchExpressions:
                                          description: Conditions on labels that must all hold.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: One condition on a label.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: The label.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: How the label is compared.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist]
                                              values:
                                                description: Values for In and NotIn; empty for the others.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                                    matchLabelKeys:
                                      description: Labels of this pod whose values the other pods must have too.
                                      type: array
                                      maxItems: 16
                                      x-kubernetes-list-type: atomic
                                      items:
                                        type: string
                                        maxLength: 316
                                    mismatchLabelKeys:
                                      description: Labels of this pod whose values the other pods must not have.
                                      type: array
                                      maxItems: 16
                                      x-kubernetes-list-type: atomic
                                      items:
                                        type: string
                                        maxLength: 316
                                    namespaces:
                                      description: Namespaces of the pods that are meant; that of this resource when absent.
                                      type: array
                                      maxItems: 32
                                      x-kubernetes-list-type: atomic
                                      items:
                                        type: string
                                        maxLength: 63
                                    namespaceSelector:
                                      description: Namespaces of the pods that are meant, by label.
                                      type: object
                                      properties:
                                        matchLabels:
                                          description: Labels that must all have these values.
                                          type: object
                                          maxProperties: 32
                                          additionalProperties:
                                            type: string
                                            maxLength: 63
                                        matchExpressions:
                                          description: Conditions on labels that must all hold.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: One condition on a label.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: The label.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: How the label is compared.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist]
                                              values:
                                                description: Values for In and NotIn; empty for the others.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                              preferredDuringSchedulingIgnoredDuringExecution:
                                description: Should hold when the pod is placed.
                                type: array
                                maxItems: 8
                                x-kubernetes-list-type: atomic
                                items:
                                  description: A wish and its weight.
                                  type: object
                                  required: [weight, podAffinityTerm]
                                  properties:
                                    weight:
                                      description: How much the wish counts, 1 to 100.
                                      type: integer
                                      format: int32
                                      minimum: 1
                                      maximum: 100
                                    podAffinityTerm:
                                      description: Pods that are meant, and what counts as one place.
                                      type: object
                                      required: [topologyKey]
                                      properties:
                                        topologyKey:
                                          description: Label of nodes that says what counts as one place, such as kubernetes.io/hostname
                                            or topology.kubernetes.io/zone.
                                          type: string
                                          maxLength: 316
                                          minLength: 1
                                        labelSelector:
                                          description: The pods that are meant; none when absent.
                                          type: object
                                          properties:
                                            matchLabels:
                                              description: Labels that must all have these values.
                                              type: object
                                              maxProperties: 32
                                              additionalProperties:
                                                type: string
                                                maxLength: 63
                                            matchExpressions:
                                              description: Conditions on labels that must all hold.
                                              type: array
                                              maxItems: 16
                                              x-kubernetes-list-type: atomic
                                              items:
                                                description: One condition on a label.
                                                type: object
                                                required: [key, operator]
                                                properties:
                                                  key:
                                                    description: The label.
                                                    type: string
                                                    maxLength: 316
                                                    minLength: 1
                                                  operator:
                                                    description: How the label is compared.
                                                    type: string
                                                    maxLength: 32
                                                    enum: [In, NotIn, Exists, DoesNotExist]
                                                  values:
                                                    description: Values for In and NotIn; empty for the others.
                                                    type: array
                                                    maxItems: 32
                                                    x-kubernetes-list-type: atomic
                                                    items:
                                                      type: string
                                                      maxLength: 63
                                        matchLabelKeys:
                                          description: Labels of this pod whose values the other pods must have too.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            type: string
                                            maxLength: 316
                                        mismatchLabelKeys:
                                          description: Labels of this pod whose values the other pods must not have.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            type: string
                                            maxLength: 316
                                        namespaces:
                                          description: Namespaces of the pods that are meant; that of this resource when absent.
                                          type: array
                                          maxItems: 32
                                          x-kubernetes-list-type: atomic
                                          items:
                                            type: string
                                            maxLength: 63
                                        namespaceSelector:
                                          description: Namespaces of the pods that are meant, by label.
                                          type: object
                                          properties:
                                            matchLabels:
                                              description: Labels that must all have these values.
                                              type: object
                                              maxProperties: 32
                                              additionalProperties:
                                                type: string
                                                maxLength: 63
                                            matchExpressions:
                                              description: Conditions on labels that must all hold.
                                              type: array
                                              maxItems: 16
                                              x-kubernetes-list-type: atomic
                                              items:
                                                description: One condition on a label.
                                                type: object
                                                required: [key, operator]
                                                properties:
                                                  key:
                                                    description: The label.
                                                    type: string
                                                    maxLength: 316
                                                    minLength: 1
                                                  operator:
                                                    description: How the label is compared.
                                                    type: string
                                                    maxLength: 32
                                                    enum: [In, NotIn, Exists, DoesNotExist]
                                                  values:
                                                    description: Values for In and NotIn; empty for the others.
                                                    type: array
                                                    maxItems: 32
                                                    x-kubernetes-list-type: atomic
                                                    items:
                                                      type: string
                                                      maxLength: 63
                      topologySpreadConstraints:
                        description: How pods are spread over zones or nodes; spread over nodes where possible when absent.
                        type: array
                        maxItems: 8
                        x-kubernetes-list-type: map
                        x-kubernetes-list-map-keys: [topologyKey, whenUnsatisfiable]
                        items:
                          description: One rule of spreading.
                          type: object
                          required: [topologyKey, whenUnsatisfiable]
                          properties:
                            topologyKey:
                              description: Label of nodes that says what counts as one place.
                              type: string
                              maxLength: 316
                              minLength: 1
                            whenUnsatisfiable:
                              description: What happens when the rule cannot hold.
                              type: string
                              maxLength: 32
                              enum: [DoNotSchedule, ScheduleAnyway]
                            maxSkew:
                              description: By how many pods two places may differ.
                              type: integer
                              format: int32
                              minimum: 1
                              maximum: 100
                              default: 1
                            minDomains:
                              description: At least how many places must exist; only with DoNotSchedule.
                              type: integer
                              format: int32
                              minimum: 1
                              maximum: 1000
                            labelSelector:
                              description: The pods that are counted; the validators of the world when absent.
                              type: object
                              properties:
                                matchLabels:
                                  description: Labels that must all have these values.
                                  type: object
                                  maxProperties: 32
                                  additionalProperties:
                                    type: string
                                    maxLength: 63
                                matchExpressions:
                                  description: Conditions on labels that must all hold.
                                  type: array
                                  maxItems: 16
                                  x-kubernetes-list-type: atomic
                                  items:
                                    description: One condition on a label.
                                    type: object
                                    required: [key, operator]
                                    properties:
                                      key:
                                        description: The label.
                                        type: string
                                        maxLength: 316
                                        minLength: 1
                                      operator:
                                        description: How the label is compared.
                                        type: string
                                        maxLength: 32
                                        enum: [In, NotIn, Exists, DoesNotExist]
                                      values:
                                        description: Values for In and NotIn; empty for the others.
                                        type: array
                                        maxItems: 32
                                        x-kubernetes-list-type: atomic
                                        items:
                                          type: string
                                          maxLength: 63
                            matchLabelKeys:
                              description: Labels of this pod whose values the counted pods must have too.
                              type: array
                              maxItems: 16
                              x-kubernetes-list-type: atomic
                              items:
                                type: string
                                maxLength: 316
                            nodeAffinityPolicy:
                              description: Whether nodes that the affinity excludes are counted. Honor when absent.
                              type: string
                              maxLength: 32
                              enum: [Honor, Ignore]
                            nodeTaintsPolicy:
                              description: Whether tainted nodes are counted. Ignore when absent.
                              type: string
                              maxLength: 32
                              enum: [Honor, Ignore]
                      priorityClassName:
                        description: Priority class of the pod.
                        type: string
                        maxLength: 253
                      podLabels:
                        description: More labels for the pod.
                        type: object
                        maxProperties: 32
                        x-kubernetes-validations:
                        - rule: self.all(k, !k.startsWith('agentworld.dev/') && !k.startsWith('app.kubernetes.io/'))
                          message: 'labels of agentworld.dev/ and app.kubernetes.io/ are set by the operator: choose another
                            prefix'
                        additionalProperties:
                          type: string
                          maxLength: 63
                      podAnnotations:
                        description: More annotations for the pod.
                        type: object
                        maxProperties: 32
                        x-kubernetes-validations:
                        - rule: self.all(k, !k.startsWith('agentworld.dev/'))
                          message: 'annotations of agentworld.dev/ are set by the operator: choose another prefix'
                        additionalProperties:
                          type: string
                          maxLength: 4096
                      storage:
                        description: The volume of a validator.
                        type: object
                        properties:
                          size:
                            description: Size of the volume. It may grow where the storage class can, and never shrinks; what
                              was refused can be taken back.
                            type: string
                            maxLength: 24
                            x-kubernetes-validations:
                            - rule: self.matches(r'^[1-9][0-9]{0,14}(\.[0-9]{1,3})?(k|M|G|T|P|Ki|Mi|Gi|Ti|Pi)?$')
                              message: 'is not a size: use a number with a unit, such as 10Gi or 500M'
                            default: 10Gi
                          maxSize:
                            description: Size up to which the operator enlarges the volume by itself, by half each time that
                              it is four fifths full. The storage class has to allow expansion. Never when absent.
                            type: string
                            maxLength: 24
                            x-kubernetes-validations:
                            - rule: self.matches(r'^[1-9][0-9]{0,14}(\.[0-9]{1,3})?(k|M|G|T|P|Ki|Mi|Gi|Ti|Pi)?$')
                              message: 'is not a size: use a number with a unit, such as 10Gi or 500M'
                          storageClassName:
                            description: Storage class of the volume; the default class of the cluster when absent. Fixed
                              once the volume is there.
                            type: string
                            maxLength: 253
                            minLength: 1
                          labels:
                            description: More labels for the volume, for backup, cost and the like.
                            type: object
                            maxProperties: 32
                            x-kubernetes-validations:
                            - rule: self.all(k, !k.startsWith('agentworld.dev/') && !k.startsWith('app.kubernetes.io/'))
                              message: 'labels of agentworld.dev/ and app.kubernetes.io/ are set by the operator: choose another
                                prefix'
                            additionalProperties:
                              type: string
                              maxLength: 63
                          annotations:
                            description: More annotations for the volume.
                            type: object
                            maxProperties: 32
                            x-kubernetes-validations:
                            - rule: self.all(k, !k.startsWith('agentworld.dev/'))
                              message: 'annotations of agentworld.dev/ are set by the operator: choose another prefix'
                            additionalProperties:
                              type: string
                              maxLength: 4096
                        x-kubernetes-validations:
                        - rule: (has(self.maxSize) && (self.maxSize == '' || !self.maxSize.matches(r'^[1-9][0-9]{0,14}(\.[0-9]{1,3})?(k|M|G|T|P|Ki|Mi|Gi|Ti|Pi)?$')))
                            || (has(self.size) && (self.size == '' || !self.size.matches(r'^[1-9][0-9]{0,14}(\.[0-9]{1,3})?(k|M|G|T|P|Ki|Mi|Gi|Ti|Pi)?$')))
                            || (!has(self.maxSize) || quantity(self.maxSize).compareTo(quantity(self.size)) >= 0)
                          message: 'maxSize is less than size: raise it, or leave it out'
                          fieldPath: .maxSize
                        default: {}
                    default: {}
                default: {}
              consensus:
                description: How blocks are agreed on.
                type: object
                properties:
                  faultModel:
                    description: Byzantine needs more than two thirds of the votes and tolerates lies; Crash needs more than
                      half and tolerates only crashes.
                    type: string
                    maxLength: 32
                    enum: [Byzantine, Crash]
                    default: Byzantine
                  blockInterval:
                    description: Shortest time between two blocks, and the longest that an action waits for one to be proposed.
                      Fixed by the genesis, 100ms in a new world. A duration such as 500ms, 15s, 1m30s or 24h.
                    type: string
                    minLength: 2
                    maxLength: 32
                    x-kubernetes-validations:
                    - rule: (self == '' || !self.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$'))
                        || (duration(self) >= duration('10ms') && duration(self) <= duration('1h'))
                      message: must lie between 10ms and 1h
                    - rule: self.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$')
                      message: 'is not a duration: use h, m, s or ms in this order, such as 720h (30 days), 1m30s or 500ms'
                  maxActions:
                    description: Most actions in a block. Fixed by the genesis, 4096 in a new world.
                    type: integer
                    format: int32
                    minimum: 1
                    maximum: 4096
                  maxPayloadBytes:
                    description: Most bytes of actions in a block; more than 960 KiB has no effect. Fixed by the genesis,
                      4194304 in a new world.
                    type: integer
                    format: int32
                    minimum: 1024
                    maximum: 16777216
                default: {}
              mempool:
                description: Actions that wait for a block.
                type: object
                properties:
                  maxActions:
                    description: Most actions that wait; more are refused as busy. The last 1/16 is reserved for senders with
                      few waiting actions, and governance keys have a little room beyond the limit.
                    type: integer
                    format: int32
                    minimum: 1
                    maximum: 1000000
                    default: 10000
                  maxPerActor:
                    description: Most waiting actions that a node takes from one actor.
                    type: integer
                    format: int32
                    minimum: 1
                    maximum: 4096
                    default: 256
                  maxPerSource:
                    description: Most actions of one client address or peer that wait; 0 for no limit, half of maxActions
                      when absent. The last 1/16 is reserved for senders with few waiting actions.
                    type: integer
                    format: int32
                    minimum: 0
                    maximum: 1000000
                  expiry:
                    description: How long an action waits at a node before the node forgets it; 0s for ever. A duration such
                      as 500ms, 15s, 1m30s or 24h.
                    type: string
                    minLength: 2
                    maxLength: 32
                    x-kubernetes-validations:
                    - rule: (self == '' || !self.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$'))
                        || (duration(self) >= duration('0s') && duration(self) <= duration('24h'))
                      message: must lie between 0s and 24h
                    - rule: self.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$')
                      message: 'is not a duration: use h, m, s or ms in this order, such as 720h (30 days), 1m30s or 500ms'
                    default: 10m
                  verificationWorkers:
                    description: Threads of a node that check signatures; one for each core, up to eight, when absent.
                    type: integer
                    format: int32
                    minimum: 1
                    maximum: 64
                x-kubernetes-validations:
                - rule: self.maxPerActor <= self.maxActions
                  message: maxPerActor must not exceed maxActions
                default:
                  maxActions: 10000
                  maxPerActor: 256
                  expiry: 10m
              sequencer:
                description: How soon another validator orders the actions when the one that does (the writer) is lost. leaseDuration
                  > renewDeadline > retryPeriod x 1.2.
                type: object
                properties:
                  leaseDuration:
                    description: How long the writer may be silent before another validator takes its place. A duration such
                      as 500ms, 15s, 1m30s or 24h.
                    type: string
                    minLength: 2
                    maxLength: 32
                    x-kubernetes-validations:
                    - rule: (self == '' || !self.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$'))
                        || (duration(self) >= duration('1s') && duration(self) <= duration('1h'))
                      message: must lie between 1s and 1h
                    - rule: self.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$')
                      message: 'is not a duration: use h, m, s or ms in this order, such as 720h (30 days), 1m30s or 500ms'
                    default: 15s
                  renewDeadline:
                    description: How long the writer tries to show that it is there before it stops writing. A duration such
                      as 500ms, 15s, 1m30s or 24h.
                    type: string
                    minLength: 2
                    maxLength: 32
                    x-kubernetes-validations:
                    - rule: (self == '' || !self.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$'))
                        || (duration(self) >= duration('500ms') && duration(self) <= duration('1h'))
                      message: must lie between 500ms and 1h
                    - rule: self.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$')
                      message: 'is not a duration: use h, m, s or ms in this order, such as 720h (30 days), 1m30s or 500ms'
                    default: 10s
                  retryPeriod:
                    description: Pause between two tries. A duration such as 500ms, 15s, 1m30s or 24h.
                    type: string
                    minLength: 2
                    maxLength: 32
                    x-kubernetes-validations:
                    - rule: (self == '' || !self.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$'))
                        || (duration(self) >= duration('100ms') && duration(self) <= duration('1h'))
                      message: must lie between 100ms and 1h
                    - rule: self.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$')
                      message: 'is not a duration: use h, m, s or ms in this order, such as 720h (30 days), 1m30s or 500ms'
                    default: 2s
                x-kubernetes-validations:
                - rule: (has(self.leaseDuration) && (self.leaseDuration == '' || !self.leaseDuration.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$')))
                    || (has(self.renewDeadline) && (self.renewDeadline == '' || !self.renewDeadline.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$')))
                    || (duration(self.leaseDuration) > duration(self.renewDeadline))
                  message: 'leaseDuration must be longer than renewDeadline: the writer has to stop before another node may
                    take over'
                - rule: (has(self.renewDeadline) && (self.renewDeadline == '' || !self.renewDeadline.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$')))
                    || (has(self.retryPeriod) && (self.retryPeriod == '' || !self.retryPeriod.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$')))
                    || ([duration(self.renewDeadline) - duration(self.retryPeriod)].all(d, d + d + d + d + d > duration(self.retryPeriod)))
                  message: 'renewDeadline must be longer than 1.2 times retryPeriod: the writer needs a second try before
                    it gives up'
                default:
                  leaseDuration: 15s
                  renewDeadline: 10s
                  retryPeriod: 2s
              storage:
                description: How nodes store the world.
                type: object
                properties:
                  snapshotChunkBytes:
                    description: Unused. Target size of a chunk of a snapshot.
                    type: integer
                    format: int32
                    minimum: 4096
                    maximum: 4194304
                    default: 262144
                  journalEventsPerSegment:
                    description: Events in one part of the journal, the record of all events. Fixed by the genesis, 4096 in
                      a new world.
                    type: integer
                    format: int32
                    minimum: 1
                    maximum: 65536
                  snapshotInterval:
                    description: Blocks between two snapshots, which are copies of the whole state. Fixed by the genesis,
                      256 in a new world.
                    type: integer
                    format: int32
                    minimum: 1
                    maximum: 1000000
                  retainSnapshots:
                    description: Snapshots that are kept.
                    type: integer
                    format: int32
                    minimum: 1
                    maximum: 1000
                    default: 10
                  maxBlobBytes:
                    description: Size of the file with all that a node keeps of the world, at which it takes no new actions;
                      no limit when absent.
                    type: integer
                    format: int64
                    minimum: 1048576
                    maximum: 9007199254740991
                  objectStore:
                    description: An S3-compatible bucket, one more holder of all blocks with all that belongs to them. Nodes
                      with the role storage fill it. They never remove anything from it, and no lifecycle rule may do so.
                    type: object
                    required: [bucket]
                    properties:
                      bucket:
                        description: Name of the bucket.
                        type: string
                        maxLength: 63
                        minLength: 3
                        x-kubernetes-validations:
                        - rule: self.matches(r'^[a-z0-9][a-z0-9.-]*[a-z0-9]$')
                          message: 'is not the name of a bucket: use 3 to 63 of a-z 0-9 - .'
                      endpoint:
                        description: URL of the object store; that of the region at AWS when absent.
                        type: string
                        maxLength: 2048
                        x-kubernetes-validations:
                        - rule: self.matches(r'^(?i:https?)://[^/@\s]+/?$')
                          message: must be an http or https URL of a host, without credentials
                      region:
                        description: Region of the bucket; the one in the endpoint when absent.
                        type: string
                        maxLength: 63
                      prefix:
                        description: Folder in the bucket; in it, each World has one that is named after its worldId.
                        type: string
                        maxLength: 512
                      pathStyle:
                        description: Put the bucket into the path, and not into the host name.
                        type: boolean
                        default: true
                      secretRef:
                        description: Secret with the keys accessKeyId and secretAccessKey. Without it nothing is stored, as
                          nodes never use the identity of their machine.
                        type: object
                        required: [name]
                        properties:
                          name:
                            description: Name of the Secret, in the namespace of this resource.
                            type: string
                            maxLength: 253
                            minLength: 1
                  pruneToBucket:
                    description: Let nodes with the role storage delete blocks older than their retained snapshots, after
                      reading them back from objectStore. Volumes then stop growing, and old blocks are served from the bucket,
                      which holds their only copy. Receipts of pruned actions can no longer be looked up by id. Switching
                      it off downloads all blocks again.
                    type: boolean
                x-kubernetes-validations:
                - rule: '!has(self.pruneToBucket) || !self.pruneToBucket || (has(self.objectStore) && has(self.objectStore.secretRef))'
                  message: pruneToBucket requires objectStore with a secretRef
                  fieldPath: .pruneToBucket
                default: {}
              backup:
                description: For whom the keys of the world are kept in the bucket of spec.storage.objectStore.
                type: object
                properties:
                  recipients:
                    description: Public keys of age (age1…). The private keys of the world, its network identities and its
                      manifests are kept in the bucket too, encrypted for them. Whoever has one of their private halves governs
                      the world. Without any, keep the keys yourself.
                    type: array
                    maxItems: 16
                    x-kubernetes-list-type: set
                    items:
                      type: string
                      maxLength: 62
                      x-kubernetes-validations:
                      - rule: self.matches(r'^age1[0-9a-z]{58}$')
                        message: 'is not an age recipient: use the public key that age-keygen prints, which begins with age1'
              restore:
                description: 'Begin with the copy of a lost world in a bucket. It counts until the world is initialized and
                  is ignored after that, so it may stay: applied to a new cluster, the same manifest brings the world back.
                  While the bucket has nothing of it, the World waits. The old world must not run any more. On one machine
                  use agentworld restore.'
                type: object
                properties:
                  from:
                    description: Bucket that has the world. Without it, that of spec.storage.objectStore, where the world
                      then goes on.
                    type: object
                    required: [bucket]
                    properties:
                      bucket:
                        description: Name of the bucket.
                        type: string
                        maxLength: 63
                        minLength: 3
                        x-kubernetes-validations:
                        - rule: self.matches(r'^[a-z0-9][a-z0-9.-]*[a-z0-9]$')
                          message: 'is not the name of a bucket: use 3 to 63 of a-z 0-9 - .'
                      endpoint:
                        description: URL of the object store; that of the region at AWS when absent.
                        type: string
                        maxLength: 2048
                        x-kubernetes-validations:
                        - rule: self.matches(r'^(?i:https?)://[^/@\s]+/?$')
                          message: must be an http or https URL of a host, without credentials
                      region:
                        description: Region of the bucket; the one in the endpoint when absent.
                        type: string
                        maxLength: 63
                      prefix:
                        description: Folder in the bucket; in it, each World has one that is named after its worldId.
                        type: string
                        maxLength: 512
                      pathStyle:
                        description: Put the bucket into the path, and not into the host name.
                        type: boolean
                        default: true
                      secretRef:
                        description: Secret with the keys accessKeyId and secretAccessKey. Without it nothing is stored, as
                          nodes never use the identity of their machine.
                        type: object
                        required: [name]
                        properties:
                          name:
                            description: Name of the Secret, in the namespace of this resource.
                            type: string
                            maxLength: 253
                            minLength: 1
                  identityRef:
                    description: Secret with the identity of age that opens the keys of the world. It may be deleted once
                      the world is initialized. Not needed where MembershipKeys name the keys in secretRef.
                    type: object
                    required: [name]
                    properties:
                      name:
                        description: Name of the Secret, in the namespace of this resource.
                        type: string
                        maxLength: 253
                        minLength: 1
                      key:
                        description: Entry of the Secret, a file that age-keygen wrote, as kubectl create secret generic --from-file
                          puts it.
                        type: string
                        maxLength: 253
                        x-kubernetes-validations:
                        - rule: self.matches(r'^[-._a-zA-Z0-9]+$')
                          message: 'is not the name of an entry: use a-z A-Z 0-9 - . _'
                        default: key.txt
                  height:
                    description: Go back to this block; the newest when absent. Later ones are left out for good, so the world
                      then needs another prefix in spec.storage.objectStore than in from.
                    type: integer
                    format: int64
                    minimum: 1
                    maximum: 9007199254740991
                  genesisHash:
                    description: 'Hash of the genesis, which only the wanted world has: whoever writes to the bucket could
                      put another one there. Where this is absent, an event says which one was taken, and of several none
                      is.'
                    type: string
                    maxLength: 64
                    x-kubernetes-validations:
                    - rule: self.matches(r'^[0-9a-f]{64}$')
                      message: 'is not a content id: use 64 lower-case hex digits'
                  newKeys:
                    description: Where too few validators have their keys for a quorum, give all of them new ones. The World
                      then waits until the holders of the governance keys have signed the list of members that names them.
                    type: boolean
                    default: false
              gateway:
                description: The HTTP gateway for agents and tools.
                type: object
                properties:
                  replicas:
                    description: How many pods run.
                    type: integer
                    format: int32
                    minimum: 0
                    maximum: 100
                    default: 1
                  service:
                    description: The Service in front of them.
                    type: object
                    properties:
                      type:
                        description: Type of the Service.
                        type: string
                        maxLength: 32
                        enum: [ClusterIP, NodePort, LoadBalancer]
                        default: ClusterIP
                      port:
                        description: Port of the Service for HTTP.
                        type: integer
                        format: int32
                        minimum: 1
                        maximum: 65535
                        default: 8080
                      annotations:
                        description: Annotations of the Service.
                        type: object
                        maxProperties: 32
                        additionalProperties:
                          type: string
                          maxLength: 4096
                    default: {}
                  template:
                    description: Template of their pods.
                    type: object
                    properties:
                      resources:
                        description: Requests and limits of a container.
                        type: object
                        properties:
                          requests:
                            description: 'What is reserved, such as cpu: 250m and memory: 1Gi.'
                            type: object
                            maxProperties: 16
                            additionalProperties:
                              x-kubernetes-int-or-string: true
                              anyOf:
                              - type: integer
                              - type: string
                              maxLength: 32
                              x-kubernetes-validations:
                              - rule: type(self) == int || (isQuantity(self) && !self.startsWith('-'))
                                message: 'is not a quantity: use a number with an optional unit, such as 500m for CPU or 1Gi
                                  for memory'
                          limits:
                            description: 'What may be used at most, such as cpu: 2 and memory: 1Gi.'
                            type: object
                            maxProperties: 16
                            additionalProperties:
                              x-kubernetes-int-or-string: true
                              anyOf:
                              - type: integer
                              - type: string
                              maxLength: 32
                              x-kubernetes-validations:
                              - rule: type(self) == int || (isQuantity(self) && !self.startsWith('-'))
                                message: 'is not a quantity: use a number with an optional unit, such as 500m for CPU or 1Gi
                                  for memory'
                        default:
                          requests:
                            cpu: 100m
                            memory: 256Mi
                          limits:
                            cpu: '1'
                            memory: 1Gi
                      env:
                        description: More environment variables of the node, such as HTTPS_PROXY.
                        type: array
                        maxItems: 32
                        x-kubernetes-list-type: map
                        x-kubernetes-list-map-keys: [name]
                        items:
                          description: An environment variable.
                          type: object
                          required: [name]
                          properties:
                            name:
                              description: Name of the variable.
                              type: string
                              maxLength: 128
                              minLength: 1
                              x-kubernetes-validations:
                              - rule: self.matches(r'^[A-Za-z_][A-Za-z0-9_]*$')
                                message: 'is not a variable name: use letters, digits and ''_'', and do not begin with a digit'
                            value:
                              description: Its value.
                              type: string
                              maxLength: 4096
                      nodeSelector:
                        description: Labels that a cluster node must have to run the pod.
                        type: object
                        maxProperties: 32
                        additionalProperties:
                          type: string
                          maxLength: 63
                      tolerations:
                        description: Taints of cluster nodes that the pod tolerates.
                        type: array
                        maxItems: 32
                        x-kubernetes-list-type: atomic
                        items:
                          description: A taint that is tolerated.
                          type: object
                          properties:
                            key:
                              description: Key of the taint; every key when empty, with operator Exists.
                              type: string
                              maxLength: 316
                            operator:
                              description: Equal compares the value, Exists does not. Equal when absent.
                              type: string
                              maxLength: 32
                              enum: [Equal, Exists]
                            value:
                              description: Value of the taint.
                              type: string
                              maxLength: 63
                            effect:
                              description: Effect of the taint; every effect when absent.
                              type: string
                              maxLength: 32
                              enum: [NoSchedule, PreferNoSchedule, NoExecute]
                            tolerationSeconds:
                              description: How long the pod stays on a node with a NoExecute taint; for ever when absent.
                              type: integer
                              format: int64
                              minimum: 0
                              maximum: 9007199254740991
                      affinity:
                        description: Where the pod must or should be placed.
                        type: object
                        properties:
                          nodeAffinity:
                            description: Cluster nodes by their labels.
                            type: object
                            properties:
                              requiredDuringSchedulingIgnoredDuringExecution:
                                description: Must hold when the pod is placed.
                                type: object
                                required: [nodeSelectorTerms]
                                properties:
                                  nodeSelectorTerms:
                                    description: At least one of these must hold.
                                    type: array
                                    maxItems: 16
                                    x-kubernetes-list-type: atomic
                                    minItems: 1
                                    items:
                                      description: Conditions that must all hold.
                                      type: object
                                      properties:
                                        matchExpressions:
                                          description: Conditions on labels of the node.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: One condition on a label or a field of a node.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: The label or the field.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: How it is compared.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist, Gt, Lt]
                                              values:
                                                description: Values to compare with; one for Gt and Lt, none for Exists and
                                                  DoesNotExist.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                                        matchFields:
                                          description: Conditions on fields of the node, such as metadata.name.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: One condition on a label or a field of a node.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: The label or the field.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: How it is compared.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist, Gt, Lt]
                                              values:
                                                description: Values to compare with; one for Gt and Lt, none for Exists and
                                                  DoesNotExist.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                              preferredDuringSchedulingIgnoredDuringExecution:
                                description: Should hold when the pod is placed.
                                type: array
                                maxItems: 16
                                x-kubernetes-list-type: atomic
                                items:
                                  description: A wish and its weight.
                                  type: object
                                  required: [weight, preference]
                                  properties:
                                    weight:
                                      description: How much the wish counts, 1 to 100.
                                      type: integer
                                      format: int32
                                      minimum: 1
                                      maximum: 100
                                    preference:
                                      description: Conditions that should all hold.
                                      type: object
                                      properties:
                                        matchExpressions:
                                          description: Conditions on labels of the node.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: One condition on a label or a field of a node.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: The label or the field.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: How it is compared.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist, Gt, Lt]
                                              values:
                                                description: Values to compare with; one for Gt and Lt, none for Exists and
                                                  DoesNotExist.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                                        matchFields:
                                          description: Conditions on fields of the node, such as metadata.name.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: One condition on a label or a field of a node.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: The label or the field.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: How it is compared.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist, Gt, Lt]
                                              values:
                                                description: Values to compare with; one for Gt and Lt, none for Exists and
                                                  DoesNotExist.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                          podAffinity:
                            description: Near pods that match.
                            type: object
                            properties:
                              requiredDuringSchedulingIgnoredDuringExecution:
                                description: Must hold when the pod is placed.
                                type: array
                                maxItems: 8
                                x-kubernetes-list-type: atomic
                                items:
                                  description: Pods that are meant, and what counts as one place.
                                  type: object
                                  required: [topologyKey]
                                  properties:
                                    topologyKey:
                                      description: Label of nodes that says what counts as one place, such as kubernetes.io/hostname
                                        or topology.kubernetes.io/zone.
                                      type: string
                                      maxLength: 316
                                      minLength: 1
                                    labelSelector:
                                      description: The pods that are meant; none when absent.
                                      type: object
                                      properties:
                                        matchLabels:
                                          description: Labels that must all have these values.
                                          type: object
                                          maxProperties: 32
                                          additionalProperties:
                                            type: string
                                            maxLength: 63
                                        matchExpressions:
                                          description: Conditions on labels that must all hold.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: One condition on a label.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: The label.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: How the label is compared.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist]
                                              values:
                                                description: Values for In and NotIn; empty for the others.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                                    matchLabelKeys:
                                      description: Labels of this pod whose values the other pods must have too.
                                      type: array
                                      maxItems: 16
                                      x-kubernetes-list-type: atomic
                                      items:
                                        type: string
                                        maxLength: 316
                                    mismatchLabelKeys:
                                      description: Labels of this pod whose values the other pods must not have.
                                      type: array
                                      maxItems: 16
                                      x-kubernetes-list-type: atomic
                                      items:
                                        type: string
                                        maxLength: 316
                                    namespaces:
                                      description: Namespaces of the pods that are meant; that of this resource when absent.
                                      type: array
                                      maxItems: 32
                                      x-kubernetes-list-type: atomic
                                      items:
                                        type: string
                                        maxLength: 63
                                    namespaceSelector:
                                      description: Namespaces of the pods that are meant, by label.
                                      type: object
                                      properties:
                                        matchLabels:
                                          description: Labels that must all have these values.
                                          type: object
                                          maxProperties: 32
                                          additionalProperties:
                                            type: string
                                            maxLength: 63
                                        matchExpressions:
                                          description: Conditions on labels that must all hold.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: One condition on a label.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: The label.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: How the label is compared.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist]
                                              values:
                                                description: Values for In and NotIn; empty for the others.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                              preferredDuringSchedulingIgnoredDuringExecution:
                                description: Should hold when the pod is placed.
                                type: array
                                maxItems: 8
                                x-kubernetes-list-type: atomic
                                items:
                                  description: A wish and its weight.
                                  type: object
                                  required: [weight, podAffinityTerm]
                                  properties:
                                    weight:
                                      description: How much the wish counts, 1 to 100.
                                      type: integer
                                      format: int32
                                      minimum: 1
                                      maximum: 100
                                    podAffinityTerm:
                                      description: Pods that are meant, and what counts as one place.
                                      type: object
                                      required: [topologyKey]
                                      properties:
                                        topologyKey:
                                          description: Label of nodes that says what counts as one place, such as kubernetes.io/hostname
                                            or topology.kubernetes.io/zone.
                                          type: string
                                          maxLength: 316
                                          minLength: 1
                                        labelSelector:
                                          description: The pods that are meant; none when absent.
                                          type: object
                                          properties:
                                            matchLabels:
                                              description: Labels that must all have these values.
                                              type: object
                                              maxProperties: 32
                                              additionalProperties:
                                                type: string
                                                maxLength: 63
                                            matchExpressions:
                                              description: Conditions on labels that must all hold.
                                              type: array
                                              maxItems: 16
                                              x-kubernetes-list-type: atomic
                                              items:
                                                description: One condition on a label.
                                                type: object
                                                required: [key, operator]
                                                properties:
                                                  key:
                                                    description: The label.
                                                    type: string
                                                    maxLength: 316
                                                    minLength: 1
                                                  operator:
                                                    description: How the label is compared.
                                                    type: string
                                                    maxLength: 32
                                                    enum: [In, NotIn, Exists, DoesNotExist]
                                                  values:
                                                    description: Values for In and NotIn; empty for the others.
                                                    type: array
                                                    maxItems: 32
                                                    x-kubernetes-list-type: atomic
                                                    items:
                                                      type: string
                                                      maxLength: 63
                                        matchLabelKeys:
                                          description: Labels of this pod whose values the other pods must have too.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            type: string
                                            maxLength: 316
                                        mismatchLabelKeys:
                                          description: Labels of this pod whose values the other pods must not have.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            type: string
                                            maxLength: 316
                                        namespaces:
                                          description: Namespaces of the pods that are meant; that of this resource when absent.
                                          type: array
                                          maxItems: 32
                                          x-kubernetes-list-type: atomic
                                          items:
                                            type: string
                                            maxLength: 63
                                        namespaceSelector:
                                          description: Namespaces of the pods that are meant, by label.
                                          type: object
                                          properties:
                                            matchLabels:
                                              description: Labels that must all have these values.
                                              type: object
                                              maxProperties: 32
                                              additionalProperties:
                                                type: string
                                                maxLength: 63
                                            matchExpressions:
                                              description: Conditions on labels that must all hold.
                                              type: array
                                              maxItems: 16
                                              x-kubernetes-list-type: atomic
                                              items:
                                                description: One condition on a label.
                                                type: object
                                                required: [key, operator]
                                                properties:
                                                  key:
                                                    description: The label.
                                                    type: string
                                                    maxLength: 316
                                                    minLength: 1
                                                  operator:
                                                    description: How the label is compared.
                                                    type: string
                                                    maxLength: 32
                                                    enum: [In, NotIn, Exists, DoesNotExist]
                                                  values:
                                                    description: Values for In and NotIn; empty for the others.
                                                    type: array
                                                    maxItems: 32
                                                    x-kubernetes-list-type: atomic
                                                    items:
                                                      type: string
                                                      maxLength: 63
                          podAntiAffinity:
                            description: Away from pods that match.
                            type: object
                            properties:
                              requiredDuringSchedulingIgnoredDuringExecution:
                                description: Must hold when the pod is placed.
                                type: array
                                maxItems: 8
                                x-kubernetes-list-type: atomic
                                items:
                                  description: Pods that are meant, and what counts as one place.
                                  type: object
                                  required: [topologyKey]
                                  properties:
                                    topologyKey:
                                      description: Label of nodes that says what counts as one place, such as kubernetes.io/hostname
                                        or topology.kubernetes.io/zone.
                                      type: string
                                      maxLength: 316
                                      minLength: 1
                                    labelSelector:
                                      description: The pods that are meant; none when absent.
                                      type: object
                                      properties:
                                        matchLabels:
                                          description: Labels that must all have these values.
                                          type: object
                                          maxProperties: 32
                                          additionalProperties:
                                            type: string
                                            maxLength: 63
                                        matchExpressions:
                                          description: Conditions on labels that must all hold.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: One condition on a label.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: The label.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: How the label is compared.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist]
                                              values:
                                                description: Values for In and NotIn; empty for the others.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                                    matchLabelKeys:
                                      description: Labels of this pod whose values the other pods must have too.
                                      type: array
                                      maxItems: 16
                                      x-kubernetes-list-type: atomic
                                      items:
                                        type: string
                                        maxLength: 316
                                    mismatchLabelKeys:
                                      description: Labels of this pod whose values the other pods must not have.
                                      type: array
                                      maxItems: 16
                                      x-kubernetes-list-type: atomic
                                      items:
                                        type: string
                                        maxLength: 316
                                    namespaces:
                                      description: Namespaces of the pods that are meant; that of this resource when absent.
                                      type: array
                                      maxItems: 32
                                      x-kubernetes-list-type: atomic
                                      items:
                                        type: string
                                        maxLength: 63
                                    namespaceSelector:
                                      description: Namespaces of the pods that are meant, by label.
                                      type: object
                                      properties:
                                        matchLabels:
                                          description: Labels that must all have these values.
                                          type: object
                                          maxProperties: 32
                                          additionalProperties:
                                            type: string
                                            maxLength: 63
                                        matchExpressions:
                                          description: Conditions on labels that must all hold.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: One condition on a label.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: The label.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: How the label is compared.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist]
                                              values:
                                                description: Values for In and NotIn; empty for the others.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                              preferredDuringSchedulingIgnoredDuringExecution:
                                description: Should hold when the pod is placed.
                                type: array
                                maxItems: 8
                                x-kubernetes-list-type: atomic
                                items:
                                  description: A wish and its weight.
                                  type: object
                                  required: [weight, podAffinityTerm]
                                  properties:
                                    weight:
                                      description: How much the wish counts, 1 to 100.
                                      type: integer
                                      format: int32
                                      minimum: 1
                                      maximum: 100
                                    podAffinityTerm:
                                      description: Pods that are meant, and what counts as one place.
                                      type: object
                                      required: [topologyKey]
                                      properties:
                                        topologyKey:
                                          description: Label of nodes that says what counts as one place, such as kubernetes.io/hostname
                                            or topology.kubernetes.io/zone.
                                          type: string
                                          maxLength: 316
                                          minLength: 1
                                        labelSelector:
                                          description: The pods that are meant; none when absent.
                                          type: object
                                          properties:
                                            matchLabels:
                                              description: Labels that must all have these values.
                                              type: object
                                              maxProperties: 32
                                              additionalProperties:
                                                type: string
                                                maxLength: 63
                                            matchExpressions:
                                              description: Conditions on labels that must all hold.
                                              type: array
                                              maxItems: 16
                                              x-kubernetes-list-type: atomic
                                              items:
                                                description: One condition on a label.
                                                type: object
                                                required: [key, operator]
                                                properties:
                                                  key:
                                                    description: The label.
                                                    type: string
                                                    maxLength: 316
                                                    minLength: 1
                                                  operator:
                                                    description: How the label is compared.
                                                    type: string
                                                    maxLength: 32
                                                    enum: [In, NotIn, Exists, DoesNotExist]
                                                  values:
                                                    description: Values for In and NotIn; empty for the others.
                                                    type: array
                                                    maxItems: 32
                                                    x-kubernetes-list-type: atomic
                                                    items:
                                                      type: string
                                                      maxLength: 63
                                        matchLabelKeys:
                                          description: Labels of this pod whose values the other pods must have too.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            type: string
                                            maxLength: 316
                                        mismatchLabelKeys:
                                          description: Labels of this pod whose values the other pods must not have.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            type: string
                                            maxLength: 316
                                        namespaces:
                                          description: Namespaces of the pods that are meant; that of this resource when absent.
                                          type: array
                                          maxItems: 32
                                          x-kubernetes-list-type: atomic
                                          items:
                                            type: string
                                            maxLength: 63
                                        namespaceSelector:
                                          description: Namespaces of the pods that are meant, by label.
                                          type: object
                                          properties:
                                            matchLabels:
                                              description: Labels that must all have these values.
                                              type: object
                                              maxProperties: 32
                                              additionalProperties:
                                                type: string
                                                maxLength: 63
                                            matchExpressions:
                                              description: Conditions on labels that must all hold.
                                              type: array
                                              maxItems: 16
                                              x-kubernetes-list-type: atomic
                                              items:
                                                description: One condition on a label.
                                                type: object
                                                required: [key, operator]
                                                properties:
                                                  key:
                                                    description: The label.
                                                    type: string
                                                    maxLength: 316
                                                    minLength: 1
                                                  operator:
                                                    description: How the label is compared.
                                                    type: string
                                                    maxLength: 32
                                                    enum: [In, NotIn, Exists, DoesNotExist]
                                                  values:
                                                    description: Values for In and NotIn; empty for the others.
                                                    type: array
                                                    maxItems: 32
                                                    x-kubernetes-list-type: atomic
                                                    items:
                                                      type: string
                                                      maxLength: 63
                      topologySpreadConstraints:
                        description: How pods are spread over zones or nodes; spread over nodes where possible when absent.
                        type: array
                        maxItems: 8
                        x-kubernetes-list-type: map
                        x-kubernetes-list-map-keys: [topologyKey, whenUnsatisfiable]
                        items:
                          description: One rule of spreading.
                          type: object
                          required: [topologyKey, whenUnsatisfiable]
                          properties:
                            topologyKey:
                              description: Label of nodes that says what counts as one place.
                              type: string
                              maxLength: 316
                              minLength: 1
                            whenUnsatisfiable:
                              description: What happens when the rule cannot hold.
                              type: string
                              maxLength: 32
                              enum: [DoNotSchedule, ScheduleAnyway]
                            maxSkew:
                              description: By how many pods two places may differ.
                              type: integer
                              format: int32
                              minimum: 1
                              maximum: 100
                              default: 1
                            minDomains:
                              description: At least how many places must exist; only with DoNotSchedule.
                              type: integer
                              format: int32
                              minimum: 1
                              maximum: 1000
                            labelSelector:
                              description: The pods that are counted; the validators of the world when absent.
                              type: object
                              properties:
                                matchLabels:
                                  description: Labels that must all have these values.
                                  type: object
                                  maxProperties: 32
                                  additionalProperties:
                                    type: string
                                    maxLength: 63
                                matchExpressions:
                                  description: Conditions on labels that must all hold.
                                  type: array
                                  maxItems: 16
                                  x-kubernetes-list-type: atomic
                                  items:
                                    description: One condition on a label.
                                    type: object
                                    required: [key, operator]
                                    properties:
                                      key:
                                        description: The label.
                                        type: string
                                        maxLength: 316
                                        minLength: 1
                                      operator:
                                        description: How the label is compared.
                                        type: string
                                        maxLength: 32
                                        enum: [In, NotIn, Exists, DoesNotExist]
                                      values:
                                        description: Values for In and NotIn; empty for the others.
                                        type: array
                                        maxItems: 32
                                        x-kubernetes-list-type: atomic
                                        items:
                                          type: string
                                          maxLength: 63
                            matchLabelKeys:
                              description: Labels of this pod whose values the counted pods must have too.
                              type: array
                              maxItems: 16
                              x-kubernetes-list-type: atomic
                              items:
                                type: string
                                maxLength: 316
                            nodeAffinityPolicy:
                              description: Whether nodes that the affinity excludes are counted. Honor when absent.
                              type: string
                              maxLength: 32
                              enum: [Honor, Ignore]
                            nodeTaintsPolicy:
                              description: Whether tainted nodes are counted. Ignore when absent.
                              type: string
                              maxLength: 32
                              enum: [Honor, Ignore]
                      priorityClassName:
                        description: Priority class of the pod.
                        type: string
                        maxLength: 253
                      podLabels:
                        description: More labels for the pod.
                        type: object
                        maxProperties: 32
                        x-kubernetes-validations:
                        - rule: self.all(k, !k.startsWith('agentworld.dev/') && !k.startsWith('app.kubernetes.io/'))
                          message: 'labels of agentworld.dev/ and app.kubernetes.io/ are set by the operator: choose another
                            prefix'
                        additionalProperties:
                          type: string
                          maxLength: 63
                      podAnnotations:
                        description: More annotations for the pod.
                        type: object
                        maxProperties: 32
                        x-kubernetes-validations:
                        - rule: self.all(k, !k.startsWith('agentworld.dev/'))
                          message: 'annotations of agentworld.dev/ are set by the operator: choose another prefix'
                        additionalProperties:
                          type: string
                          maxLength: 4096
                  rateLimit:
                    description: How many actions a client address may submit to a node. Each action of a request counts;
                      reading, and what governance has signed, does not. No limit when absent.
                    type: object
                    required: [requestsPerSecond]
                    properties:
                      requestsPerSecond:
                        description: Actions a second that a client may submit for long.
                        type: integer
                        format: int32
                        minimum: 1
                        maximum: 1000000
                      burst:
                        description: Actions that a client may submit at once; those of a request beyond them are refused,
                          to be sent again. As requestsPerSecond when absent.
                        type: integer
                        format: int32
                        minimum: 1
                        maximum: 1000000
                  actionsPerAgent:
                    description: Actions a second that a node takes from one agent, from whatever address; as many at once.
                      Only what the agent has signed counts. No limit when absent.
                    type: integer
                    format: int32
                    minimum: 1
                    maximum: 1000000
                  page:
                    description: Show the world in browsers, at the root of each gateway. True when absent.
                    type: boolean
                  hosts:
                    description: Names, beside localhost, under which browsers on one machine reach the gateway, such as aurora.test.
                      On Kubernetes it answers to every name.
                    type: array
                    maxItems: 16
                    x-kubernetes-list-type: set
                    items:
                      type: string
                      maxLength: 253
                      x-kubernetes-validations:
                      - rule: self.matches(r'^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$')
                        message: 'is not the name of a host: use a-z 0-9 - . without a port'
                default: {}
              observers:
                description: Nodes that follow and verify the world without a vote.
                type: object
                properties:
                  replicas:
                    description: How many pods run.
                    type: integer
                    format: int32
                    minimum: 0
                    maximum: 100
                    default: 0
                  service:
                    description: The Service in front of them. With type NodePort or LoadBalancer it opens the peer port too,
                      so that observers outside of the cluster can follow the world.
                    type: object
                    properties:
                      type:
                        description: Type of the Service.
                        type: string
                        maxLength: 32
                        enum: [ClusterIP, NodePort, LoadBalancer]
                        default: ClusterIP
                      port:
                        description: Port of the Service for HTTP.
                        type: integer
                        format: int32
                        minimum: 1
                        maximum: 65535
                        default: 8080
                      annotations:
                        description: Annotations of the Service.
                        type: object
                        maxProperties: 32
                        additionalProperties:
                          type: string
                          maxLength: 4096
                      peerPort:
                        description: Port of the Service for other nodes.
                        type: integer
                        format: int32
                        minimum: 1
                        maximum: 65535
                        default: 4001
                    x-kubernetes-validations:
                    - rule: '!has(self.port) || !has(self.peerPort) || self.port != self.peerPort'
                      message: 'port and peerPort are the same: choose two different ports'
                      fieldPath: .peerPort
                    default: {}
                  template:
                    description: Template of their pods.
                    type: object
                    properties:
                      resources:
                        description: Requests and limits of a container.
                        type: object
                        properties:
                          requests:
                            description: 'What is reserved, such as cpu: 250m and memory: 1Gi.'
                            type: object
                            maxProperties: 16
                            additionalProperties:
                              x-kubernetes-int-or-string: true
                              anyOf:
                              - type: integer
                              - type: string
                              maxLength: 32
                              x-kubernetes-validations:
                              - rule: type(self) == int || (isQuantity(self) && !self.startsWith('-'))
                                message: 'is not a quantity: use a number with an optional unit, such as 500m for CPU or 1Gi
                                  for memory'
                          limits:
                            description: 'What may be used at most, such as cpu: 2 and memory: 1Gi.'
                            type: object
                            maxProperties: 16
                            additionalProperties:
                              x-kubernetes-int-or-string: true
                              anyOf:
                              - type: integer
                              - type: string
                              maxLength: 32
                              x-kubernetes-validations:
                              - rule: type(self) == int || (isQuantity(self) && !self.startsWith('-'))
                                message: 'is not a quantity: use a number with an optional unit, such as 500m for CPU or 1Gi
                                  for memory'
                        default:
                          requests:
                            cpu: 100m
                            memory: 256Mi
                          limits:
                            cpu: '1'
                            memory: 1Gi
                      env:
                        description: More environment variables of the node, such as HTTPS_PROXY.
                        type: array
                        maxItems: 32
                        x-kubernetes-list-type: map
                        x-kubernetes-list-map-keys: [name]
                        items:
                          description: An environment variable.
                          type: object
                          required: [name]
                          properties:
                            name:
                              description: Name of the variable.
                              type: string
                              maxLength: 128
                              minLength: 1
                              x-kubernetes-validations:
                              - rule: self.matches(r'^[A-Za-z_][A-Za-z0-9_]*$')
                                message: 'is not a variable name: use letters, digits and ''_'', and do not begin with a digit'
                            value:
                              description: Its value.
                              type: string
                              maxLength: 4096
                      nodeSelector:
                        description: Labels that a cluster node must have to run the pod.
                        type: object
                        maxProperties: 32
                        additionalProperties:
                          type: string
                          maxLength: 63
                      tolerations:
                        description: Taints of cluster nodes that the pod tolerates.
                        type: array
                        maxItems: 32
                        x-kubernetes-list-type: atomic
                        items:
                          description: A taint that is tolerated.
                          type: object
                          properties:
                            key:
                              description: Key of the taint; every key when empty, with operator Exists.
                              type: string
                              maxLength: 316
                            operator:
                              description: Equal compares the value, Exists does not. Equal when absent.
                              type: string
                              maxLength: 32
                              enum: [Equal, Exists]
                            value:
                              description: Value of the taint.
                              type: string
                              maxLength: 63
                            effect:
                              description: Effect of the taint; every effect when absent.
                              type: string
                              maxLength: 32
                              enum: [NoSchedule, PreferNoSchedule, NoExecute]
                            tolerationSeconds:
                              description: How long the pod stays on a node with a NoExecute taint; for ever when absent.
                              type: integer
                              format: int64
                              minimum: 0
                              maximum: 9007199254740991
                      affinity:
                        description: Where the pod must or should be placed.
                        type: object
                        properties:
                          nodeAffinity:
                            description: Cluster nodes by their labels.
                            type: object
                            properties:
                              requiredDuringSchedulingIgnoredDuringExecution:
                                description: Must hold when the pod is placed.
                                type: object
                                required: [nodeSelectorTerms]
                                properties:
                                  nodeSelectorTerms:
                                    description: At least one of these must hold.
                                    type: array
                                    maxItems: 16
                                    x-kubernetes-list-type: atomic
                                    minItems: 1
                                    items:
                                      description: Conditions that must all hold.
                                      type: object
                                      properties:
                                        matchExpressions:
                                          description: Conditions on labels of the node.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: One condition on a label or a field of a node.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: The label or the field.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: How it is compared.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist, Gt, Lt]
                                              values:
                                                description: Values to compare with; one for Gt and Lt, none for Exists and
                                                  DoesNotExist.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                                        matchFields:
                                          description: Conditions on fields of the node, such as metadata.name.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: One condition on a label or a field of a node.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: The label or the field.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: How it is compared.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist, Gt, Lt]
                                              values:
                                                description: Values to compare with; one for Gt and Lt, none for Exists and
                                                  DoesNotExist.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                              preferredDuringSchedulingIgnoredDuringExecution:
                                description: Should hold when the pod is placed.
                                type: array
                                maxItems: 16
                                x-kubernetes-list-type: atomic
                                items:
                                  description: A wish and its weight.
                                  type: object
                                  required: [weight, preference]
                                  properties:
                                    weight:
                                      description: How much the wish counts, 1 to 100.
                                      type: integer
                                      format: int32
                                      minimum: 1
                                      maximum: 100
                                    preference:
                                      description: Conditions that should all hold.
                                      type: object
                                      properties:
                                        matchExpressions:
                                          description: Conditions on labels of the node.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: One condition on a label or a field of a node.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: The label or the field.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: How it is compared.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist, Gt, Lt]
                                              values:
                                                description: Values to compare with; one for Gt and Lt, none for Exists and
                                                  DoesNotExist.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                                        matchFields:
                                          description: Conditions on fields of the node, such as metadata.name.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: One condition on a label or a field of a node.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: The label or the field.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: How it is compared.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist, Gt, Lt]
                                              values:
                                                description: Values to compare with; one for Gt and Lt, none for Exists and
                                                  DoesNotExist.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                          podAffinity:
                            description: Near pods that match.
                            type: object
                            properties:
                              requiredDuringSchedulingIgnoredDuringExecution:
                                description: Must hold when the pod is placed.
                                type: array
                                maxItems: 8
                                x-kubernetes-list-type: atomic
                                items:
                                  description: Pods that are meant, and what counts as one place.
                                  type: object
                                  required: [topologyKey]
                                  properties:
                                    topologyKey:
                                      description: Label of nodes that says what counts as one place, such as kubernetes.io/hostname
                                        or topology.kubernetes.io/zone.
                                      type: string
                                      maxLength: 316
                                      minLength: 1
                                    labelSelector:
                                      description: The pods that are meant; none when absent.
                                      type: object
                                      properties:
                                        matchLabels:
                                          description: Labels that must all have these values.
                                          type: object
                                          maxProperties: 32
                                          additionalProperties:
                                            type: string
                                            maxLength: 63
                                        matchExpressions:
                                          description: Conditions on labels that must all hold.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: One condition on a label.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: The label.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: How the label is compared.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist]
                                              values:
                                                description: Values for In and NotIn; empty for the others.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                                    matchLabelKeys:
                                      description: Labels of this pod whose values the other pods must have too.
                                      type: array
                                      maxItems: 16
                                      x-kubernetes-list-type: atomic
                                      items:
                                        type: string
                                        maxLength: 316
                                    mismatchLabelKeys:
                                      description: Labels of this pod whose values the other pods must not have.
                                      type: array
                                      maxItems: 16
                                      x-kubernetes-list-type: atomic
                                      items:
                                        type: string
                                        maxLength: 316
                                    namespaces:
                                      description: Namespaces of the pods that are meant; that of this resource when absent.
                                      type: array
                                      maxItems: 32
                                      x-kubernetes-list-type: atomic
                                      items:
                                        type: string
                                        maxLength: 63
                                    namespaceSelector:
                                      description: Namespaces of the pods that are meant, by label.
                                      type: object
                                      properties:
                                        matchLabels:
                                          description: Labels that must all have these values.
                                          type: object
                                          maxProperties: 32
                                          additionalProperties:
                                            type: string
                                            maxLength: 63
                                        matchExpressions:
                                          description: Conditions on labels that must all hold.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: One condition on a label.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: The label.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: How the label is compared.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist]
                                              values:
                                                description: Values for In and NotIn; empty for the others.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                              preferredDuringSchedulingIgnoredDuringExecution:
                                description: Should hold when the pod is placed.
                                type: array
                                maxItems: 8
                                x-kubernetes-list-type: atomic
                                items:
                                  description: A wish and its weight.
                                  type: object
                                  required: [weight, podAffinityTerm]
                                  properties:
                                    weight:
                                      description: How much the wish counts, 1 to 100.
                                      type: integer
                                      format: int32
                                      minimum: 1
                                      maximum: 100
                                    podAffinityTerm:
                                      description: Pods that are meant, and what counts as one place.
                                      type: object
                                      required: [topologyKey]
                                      properties:
                                        topologyKey:
                                          description: Label of nodes that says what counts as one place, such as kubernetes.io/hostname
                                            or topology.kubernetes.io/zone.
                                          type: string
                                          maxLength: 316
                                          minLength: 1
                                        labelSelector:
                                          description: The pods that are meant; none when absent.
                                          type: object
                                          properties:
                                            matchLabels:
                                              description: Labels that must all have these values.
                                              type: object
                                              maxProperties: 32
                                              additionalProperties:
                                                type: string
                                                maxLength: 63
                                            matchExpressions:
                                              description: Conditions on labels that must all hold.
                                              type: array
                                              maxItems: 16
                                              x-kubernetes-list-type: atomic
                                              items:
                                                description: One condition on a label.
                                                type: object
                                                required: [key, operator]
                                                properties:
                                                  key:
                                                    description: The label.
                                                    type: string
                                                    maxLength: 316
                                                    minLength: 1
                                                  operator:
                                                    description: How the label is compared.
                                                    type: string
                                                    maxLength: 32
                                                    enum: [In, NotIn, Exists, DoesNotExist]
                                                  values:
                                                    description: Values for In and NotIn; empty for the others.
                                                    type: array
                                                    maxItems: 32
                                                    x-kubernetes-list-type: atomic
                                                    items:
                                                      type: string
                                                      maxLength: 63
                                        matchLabelKeys:
                                          description: Labels of this pod whose values the other pods must have too.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            type: string
                                            maxLength: 316
                                        mismatchLabelKeys:
                                          description: Labels of this pod whose values the other pods must not have.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            type: string
                                            maxLength: 316
                                        namespaces:
                                          description: Namespaces of the pods that are meant; that of this resource when absent.
                                          type: array
                                          maxItems: 32
                                          x-kubernetes-list-type: atomic
                                          items:
                                            type: string
                                            maxLength: 63
                                        namespaceSelector:
                                          description: Namespaces of the pods that are meant, by label.
                                          type: object
                                          properties:
                                            matchLabels:
                                              description: Labels that must all have these values.
                                              type: object
                                              maxProperties: 32
                                              additionalProperties:
                                                type: string
                                                maxLength: 63
                                            matchExpressions:
                                              description: Conditions on labels that must all hold.
                                              type: array
                                              maxItems: 16
                                              x-kubernetes-list-type: atomic
                                              items:
                                                description: One condition on a label.
                                                type: object
                                                required: [key, operator]
                                                properties:
                                                  key:
                                                    description: The label.
                                                    type: string
                                                    maxLength: 316
                                                    minLength: 1
                                                  operator:
                                                    description: How the label is compared.
                                                    type: string
                                                    maxLength: 32
                                                    enum: [In, NotIn, Exists, DoesNotExist]
                                                  values:
                                                    description: Values for In and NotIn; empty for the others.
                                                    type: array
                                                    maxItems: 32
                                                    x-kubernetes-list-type: atomic
                                                    items:
                                                      type: string
                                                      maxLength: 63
                          podAntiAffinity:
                            description: Away from pods that match.
                            type: object
                            properties:
                              requiredDuringSchedulingIgnoredDuringExecution:
                                description: Must hold when the pod is placed.
                                type: array
                                maxItems: 8
                                x-kubernetes-list-type: atomic
                                items:
                                  description: Pods that are meant, and what counts as one place.
                                  type: object
                                  required: [topologyKey]
                                  properties:
                                    topologyKey:
                                      description: Label of nodes that says what counts as one place, such as kubernetes.io/hostname
                                        or topology.kubernetes.io/zone.
                                      type: string
                                      maxLength: 316
                                      minLength: 1
                                    labelSelector:
                                      description: The pods that are meant; none when absent.
                                      type: object
                                      properties:
                                        matchLabels:
                                          description: Labels that must all have these values.
                                          type: object
                                          maxProperties: 32
                                          additionalProperties:
                                            type: string
                                            maxLength: 63
                                        matchExpressions:
                                          description: Conditions on labels that must all hold.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: One condition on a label.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: The label.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: How the label is compared.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist]
                                              values:
                                                description: Values for In and NotIn; empty for the others.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                                    matchLabelKeys:
                                      description: Labels of this pod whose values the other pods must have too.
                                      type: array
                                      maxItems: 16
                                      x-kubernetes-list-type: atomic
                                      items:
                                        type: string
                                        maxLength: 316
                                    mismatchLabelKeys:
                                      description: Labels of this pod whose values the other pods must not have.
                                      type: array
                                      maxItems: 16
                                      x-kubernetes-list-type: atomic
                                      items:
                                        type: string
                                        maxLength: 316
                                    namespaces:
                                      description: Namespaces of the pods that are meant; that of this resource when absent.
                                      type: array
                                      maxItems: 32
                                      x-kubernetes-list-type: atomic
                                      items:
                                        type: string
                                        maxLength: 63
                                    namespaceSelector:
                                      description: Namespaces of the pods that are meant, by label.
                                      type: object
                                      properties:
                                        matchLabels:
                                          description: Labels that must all have these values.
                                          type: object
                                          maxProperties: 32
                                          additionalProperties:
                                            type: string
                                            maxLength: 63
                                        matchExpressions:
                                          description: Conditions on labels that must all hold.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: One condition on a label.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: The label.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: How the label is compared.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist]
                                              values:
                                                description: Values for In and NotIn; empty for the others.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                              preferredDuringSchedulingIgnoredDuringExecution:
                                description: Should hold when the pod is placed.
                                type: array
                                maxItems: 8
                                x-kubernetes-list-type: atomic
                                items:
                                  description: A wish and its weight.
                                  type: object
                                  required: [weight, podAffinityTerm]
                                  properties:
                                    weight:
                                      description: How much the wish counts, 1 to 100.
                                      type: integer
                                      format: int32
                                      minimum: 1
                                      maximum: 100
                                    podAffinityTerm:
                                      description: Pods that are meant, and what counts as one place.
                                      type: object
                                      required: [topologyKey]
                                      properties:
                                        topologyKey:
                                          description: Label of nodes that says what counts as one place, such as kubernetes.io/hostname
                                            or topology.kubernetes.io/zone.
                                          type: string
                                          maxLength: 316
                                          minLength: 1
                                        labelSelector:
                                          description: The pods that are meant; none when absent.
                                          type: object
                                          properties:
                                            matchLabels:
                                              description: Labels that must all have these values.
                                              type: object
                                              maxProperties: 32
                                              additionalProperties:
                                                type: string
                                                maxLength: 63
                                            matchExpressions:
                                              description: Conditions on labels that must all hold.
                                              type: array
                                              maxItems: 16
                                              x-kubernetes-list-type: atomic
                                              items:
                                                description: One condition on a label.
                                                type: object
                                                required: [key, operator]
                                                properties:
                                                  key:
                                                    description: The label.
                                                    type: string
                                                    maxLength: 316
                                                    minLength: 1
                                                  operator:
                                                    description: How the label is compared.
                                                    type: string
                                                    maxLength: 32
                                                    enum: [In, NotIn, Exists, DoesNotExist]
                                                  values:
                                                    description: Values for In and NotIn; empty for the others.
                                                    type: array
                                                    maxItems: 32
                                                    x-kubernetes-list-type: atomic
                                                    items:
                                                      type: string
                                                      maxLength: 63
                                        matchLabelKeys:
                                          description: Labels of this pod whose values the other pods must have too.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            type: string
                                            maxLength: 316
                                        mismatchLabelKeys:
                                          description: Labels of this pod whose values the other pods must not have.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            type: string
                                            maxLength: 316
                                        namespaces:
                                          description: Namespaces of the pods that are meant; that of this resource when absent.
                                          type: array
                                          maxItems: 32
                                          x-kubernetes-list-type: atomic
                                          items:
                                            type: string
                                            maxLength: 63
                                        namespaceSelector:
                                          description: Namespaces of the pods that are meant, by label.
                                          type: object
                                          properties:
                                            matchLabels:
                                              description: Labels that must all have these values.
                                              type: object
                                              maxProperties: 32
                                              additionalProperties:
                                                type: string
                                                maxLength: 63
                                            matchExpressions:
                                              description: Conditions on labels that must all hold.
                                              type: array
                                              maxItems: 16
                                              x-kubernetes-list-type: atomic
                                              items:
                                                description: One condition on a label.
                                                type: object
                                                required: [key, operator]
                                                properties:
                                                  key:
                                                    description: The label.
                                                    type: string
                                                    maxLength: 316
                                                    minLength: 1
                                                  operator:
                                                    description: How the label is compared.
                                                    type: string
                                                    maxLength: 32
                                                    enum: [In, NotIn, Exists, DoesNotExist]
                                                  values:
                                                    description: Values for In and NotIn; empty for the others.
                                                    type: array
                                                    maxItems: 32
                                                    x-kubernetes-list-type: atomic
                                                    items:
                                                      type: string
                                                      maxLength: 63
                      topologySpreadConstraints:
                        description: How pods are spread over zones or nodes; spread over nodes where possible when absent.
                        type: array
                        maxItems: 8
                        x-kubernetes-list-type: map
                        x-kubernetes-list-map-keys: [topologyKey, whenUnsatisfiable]
                        items:
                          description: One rule of spreading.
                          type: object
                          required: [topologyKey, whenUnsatisfiable]
                          properties:
                            topologyKey:
                              description: Label of nodes that says what counts as one place.
                              type: string
                              maxLength: 316
                              minLength: 1
                            whenUnsatisfiable:
                              description: What happens when the rule cannot hold.
                              type: string
                              maxLength: 32
                              enum: [DoNotSchedule, ScheduleAnyway]
                            maxSkew:
                              description: By how many pods two places may differ.
                              type: integer
                              format: int32
                              minimum: 1
                              maximum: 100
                              default: 1
                            minDomains:
                              description: At least how many places must exist; only with DoNotSchedule.
                              type: integer
                              format: int32
                              minimum: 1
                              maximum: 1000
                            labelSelector:
                              description: The pods that are counted; the validators of the world when absent.
                              type: object
                              properties:
                                matchLabels:
                                  description: Labels that must all have these values.
                                  type: object
                                  maxProperties: 32
                                  additionalProperties:
                                    type: string
                                    maxLength: 63
                                matchExpressions:
                                  description: Conditions on labels that must all hold.
                                  type: array
                                  maxItems: 16
                                  x-kubernetes-list-type: atomic
                                  items:
                                    description: One condition on a label.
                                    type: object
                                    required: [key, operator]
                                    properties:
                                      key:
                                        description: The label.
                                        type: string
                                        maxLength: 316
                                        minLength: 1
                                      operator:
                                        description: How the label is compared.
                                        type: string
                                        maxLength: 32
                                        enum: [In, NotIn, Exists, DoesNotExist]
                                      values:
                                        description: Values for In and NotIn; empty for the others.
                                        type: array
                                        maxItems: 32
                                        x-kubernetes-list-type: atomic
                                        items:
                                          type: string
                                          maxLength: 63
                            matchLabelKeys:
                              description: Labels of this pod whose values the counted pods must have too.
                              type: array
                              maxItems: 16
                              x-kubernetes-list-type: atomic
                              items:
                                type: string
                                maxLength: 316
                            nodeAffinityPolicy:
                              description: Whether nodes that the affinity excludes are counted. Honor when absent.
                              type: string
                              maxLength: 32
                              enum: [Honor, Ignore]
                            nodeTaintsPolicy:
                              description: Whether tainted nodes are counted. Ignore when absent.
                              type: string
                              maxLength: 32
                              enum: [Honor, Ignore]
                      priorityClassName:
                        description: Priority class of the pod.
                        type: string
                        maxLength: 253
                      podLabels:
                        description: More labels for the pod.
                        type: object
                        maxProperties: 32
                        x-kubernetes-validations:
                        - rule: self.all(k, !k.startsWith('agentworld.dev/') && !k.startsWith('app.kubernetes.io/'))
                          message: 'labels of agentworld.dev/ and app.kubernetes.io/ are set by the operator: choose another
                            prefix'
                        additionalProperties:
                          type: string
                          maxLength: 63
                      podAnnotations:
                        description: More annotations for the pod.
                        type: object
                        maxProperties: 32
                        x-kubernetes-validations:
                        - rule: self.all(k, !k.startsWith('agentworld.dev/'))
                          message: 'annotations of agentworld.dev/ are set by the operator: choose another prefix'
                        additionalProperties:
                          type: string
                          maxLength: 4096
                default: {}
              network:
                description: How nodes find and reach each other.
                type: object
                properties:
                  port:
                    description: Port on which nodes listen for each other.
                    type: integer
                    format: int32
                    minimum: 1024
                    maximum: 65535
                    x-kubernetes-validations:
                    - rule: self != 8080
                      message: '8080 is the port of the node''s HTTP server: use another, such as 4001'
                    default: 4001
                  republishInterval:
                    description: How often a node announces again what it has. A duration such as 500ms, 15s, 1m30s or 24h.
                    type: string
                    minLength: 2
                    maxLength: 32
                    x-kubernetes-validations:
                    - rule: (self == '' || !self.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$'))
                        || (duration(self) >= duration('1s') && duration(self) <= duration('24h'))
                      message: must lie between 1s and 24h
                    - rule: self.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$')
                      message: 'is not a duration: use h, m, s or ms in this order, such as 720h (30 days), 1m30s or 500ms'
                    default: 5m
                  networkPolicy:
                    description: Make NetworkPolicies that let in only what a node needs.
                    type: boolean
                    default: true
                  libp2p:
                    description: 'Enable libp2p in addition to TLS streams, for nodes of 0.1.0 with data format 1 and for
                      libp2p clients. A change needs no restart. Default: enabled if the genesis has protocol version 2 or
                      lower.'
                    type: boolean
                default: {}
              logging:
                description: What nodes write into their logs.
                type: object
                properties:
                  level:
                    description: The least serious messages that are written. Nodes take a change up while they run.
                    type: string
                    maxLength: 32
                    enum: [debug, info, warning, error]
                    default: info
              revocation:
                description: Alerts and where they go, and how validators compare which keys are revoked.
                type: object
                properties:
                  checkpointInterval:
                    description: How often a node tells the others a checksum of the revoked keys that it knows. A duration
                      such as 500ms, 15s, 1m30s or 24h.
                    type: string
                    minLength: 2
                    maxLength: 32
                    x-kubernetes-validations:
                    - rule: (self == '' || !self.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$'))
                        || (duration(self) >= duration('1s') && duration(self) <= duration('24h'))
                      message: must lie between 1s and 24h
                    - rule: self.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$')
                      message: 'is not a duration: use h, m, s or ms in this order, such as 720h (30 days), 1m30s or 500ms'
                    default: 30s
                  reconcileInterval:
                    description: How often nodes compare which keys are revoked. A duration such as 500ms, 15s, 1m30s or 24h.
                    type: string
                    minLength: 2
                    maxLength: 32
                    x-kubernetes-validations:
                    - rule: (self == '' || !self.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$'))
                        || (duration(self) >= duration('1s') && duration(self) <= duration('24h'))
                      message: must lie between 1s and 24h
                    - rule: self.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$')
                      message: 'is not a duration: use h, m, s or ms in this order, such as 720h (30 days), 1m30s or 500ms'
                    default: 60s
                  autoRevokeMissingKeys:
                    description: Unused. A node always takes over a revocation that proves itself.
                    type: boolean
                    default: true
                  alerts:
                    description: When a difference becomes an alert, and how often it is repeated.
                    type: object
                    properties:
                      warnDiverged:
                        description: A warning is raised when this many validators disagree about revoked keys.
                        type: integer
                        format: int32
                        minimum: 1
                        maximum: 256
                        default: 1
                      criticalRejected:
                        description: A critical alert is raised when somebody else speaks in the names of this many validators.
                        type: integer
                        format: int32
                        minimum: 1
                        maximum: 4096
                        default: 1
                      suppressWindow:
                        description: How long an alert of one node and code is not repeated at first. While it lasts, each
                          silence is twice as long as the last, up to 4h; 0s repeats always. A duration such as 500ms, 15s,
                          1m30s or 24h.
                        type: string
                        minLength: 2
                        maxLength: 32
                        x-kubernetes-validations:
                        - rule: (self == '' || !self.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$'))
                            || (duration(self) >= duration('0s') && duration(self) <= duration('24h'))
                          message: must lie between 0s and 24h
                        - rule: self.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$')
                          message: 'is not a duration: use h, m, s or ms in this order, such as 720h (30 days), 1m30s or 500ms'
                        default: 60s
                    default: {}
                  delivery:
                    description: How alerts reach their receivers (sinks). One that its sink does not take is kept as a dead
                      letter.
                    type: object
                    properties:
                      maxPending:
                        description: Most alerts that wait for one sink; more become dead letters.
                        type: integer
                        format: int32
                        minimum: 1
                        maximum: 65536
                        default: 256
                      maxAttempts:
                        description: Tries before an alert becomes a dead letter.
                        type: integer
                        format: int32
                        minimum: 1
                        maximum: 100
                        default: 5
                      backoff:
                        description: Longest pause after the first failure; it doubles with each further one. The real one
                          is random. A duration such as 500ms, 15s, 1m30s or 24h.
                        type: string
                        minLength: 2
                        maxLength: 32
                        x-kubernetes-validations:
                        - rule: (self == '' || !self.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$'))
                            || (duration(self) >= duration('100ms') && duration(self) <= duration('1h'))
                          message: must lie between 100ms and 1h
                        - rule: self.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$')
                          message: 'is not a duration: use h, m, s or ms in this order, such as 720h (30 days), 1m30s or 500ms'
                        default: 5s
                      maxBackoff:
                        description: Longest pause between two tries. A duration such as 500ms, 15s, 1m30s or 24h.
                        type: string
                        minLength: 2
                        maxLength: 32
                        x-kubernetes-validations:
                        - rule: (self == '' || !self.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$'))
                            || (duration(self) >= duration('100ms') && duration(self) <= duration('24h'))
                          message: must lie between 100ms and 24h
                        - rule: self.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$')
                          message: 'is not a duration: use h, m, s or ms in this order, such as 720h (30 days), 1m30s or 500ms'
                        default: 5m
                      timeout:
                        description: How long a sink may take to answer; 10s when absent. A duration such as 500ms, 15s, 1m30s
                          or 24h.
                        type: string
                        minLength: 2
                        maxLength: 32
                        x-kubernetes-validations:
                        - rule: (self == '' || !self.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$'))
                            || (duration(self) >= duration('1s') && duration(self) <= duration('5m'))
                          message: must lie between 1s and 5m
                        - rule: self.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$')
                          message: 'is not a duration: use h, m, s or ms in this order, such as 720h (30 days), 1m30s or 500ms'
                      sinks:
                        description: Where alerts go; the log of each node when empty.
                        type: array
                        maxItems: 16
                        x-kubernetes-list-type: atomic
                        items:
                          description: 'One place where alerts go: exactly one of log, event, webhook and alertmanager.'
                          type: object
                          properties:
                            log:
                              description: The log of the node.
                              type: object
                            event:
                              description: A Kubernetes Event of the World; on one machine the log of the node.
                              type: object
                            webhook:
                              description: A web server that takes a JSON document for each alert. The key signs each request
                                (HMAC-SHA256) and is never sent.
                              type: object
                              required: [url]
                              properties:
                                url:
                                  description: Where to send, http or https, without credentials.
                                  type: string
                                  maxLength: 2048
                                  x-kubernetes-validations:
                                  - rule: self.matches(r'^(?i:https?)://[^/@\s]+(/\S*)?$')
                                    message: must be an http or https URL without credentials; put those in secretRef
                                secretRef:
                                  description: Secret with the key; none when absent.
                                  type: object
                                  required: [name]
                                  properties:
                                    name:
                                      description: Name of the Secret, in the namespace of this resource.
                                      type: string
                                      maxLength: 253
                                      minLength: 1
                                    key:
                                      description: Entry of the Secret that holds it.
                                      type: string
                                      maxLength: 253
                                      x-kubernetes-validations:
                                      - rule: self.matches(r'^[-._a-zA-Z0-9]+$')
                                        message: 'is not the name of an entry: use a-z A-Z 0-9 - . _'
                                      default: token
                            alertmanager:
                              description: A Prometheus Alertmanager (API v2), by its address without /api/v2/alerts. The
                                key is sent as bearer token.
                              type: object
                              required: [url]
                              properties:
                                url:
                                  description: Where to send, http or https, without credentials.
                                  type: string
                                  maxLength: 2048
                                  x-kubernetes-validations:
                                  - rule: self.matches(r'^(?i:https?)://[^/@\s]+(/\S*)?$')
                                    message: must be an http or https URL without credentials; put those in secretRef
                                secretRef:
                                  description: Secret with the key; none when absent.
                                  type: object
                                  required: [name]
                                  properties:
                                    name:
                                      description: Name of the Secret, in the namespace of this resource.
                                      type: string
                                      maxLength: 253
                                      minLength: 1
                                    key:
                                      description: Entry of the Secret that holds it.
                                      type: string
                                      maxLength: 253
                                      x-kubernetes-validations:
                                      - rule: self.matches(r'^[-._a-zA-Z0-9]+$')
                                        message: 'is not the name of an entry: use a-z A-Z 0-9 - . _'
                                      default: token
                          x-kubernetes-validations:
                          - rule: '[has(self.log), has(self.event), has(self.webhook), has(self.alertmanager)].filter(x, x).size()
                              == 1'
                            message: 'a sink is exactly one of `log: {}`, `event: {}`, webhook and alertmanager'
                    x-kubernetes-validations:
                    - rule: (has(self.backoff) && (self.backoff == '' || !self.backoff.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$')))
                        || (has(self.maxBackoff) && (self.maxBackoff == '' || !self.maxBackoff.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$')))
                        || (duration(self.backoff) <= duration(self.maxBackoff))
                      message: backoff must not be longer than maxBackoff
                    default:
                      maxPending: 256
                      maxAttempts: 5
                      backoff: 5s
                      maxBackoff: 5m
                default: {}
              replay:
                description: How alerts that no receiver took (dead letters) are sent again.
                type: object
                properties:
                  interval:
                    description: How often each node's dead letters are looked at. A duration such as 500ms, 15s, 1m30s or
                      24h.
                    type: string
                    minLength: 2
                    maxLength: 32
                    x-kubernetes-validations:
                    - rule: (self == '' || !self.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$'))
                        || (duration(self) >= duration('1s') && duration(self) <= duration('24h'))
                      message: must lie between 1s and 24h
                    - rule: self.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$')
                      message: 'is not a duration: use h, m, s or ms in this order, such as 720h (30 days), 1m30s or 500ms'
                    default: 60s
                  maxPerRun:
                    description: Most dead letters of a node in one run.
                    type: integer
                    format: int32
                    minimum: 1
                    maximum: 65536
                    default: 64
                  maxRetryLimitExceededStreak:
                    description: After how many letters that ran out of tries one that was crowded out gets its turn.
                    type: integer
                    format: int32
                    minimum: 1
                    maximum: 1000
                    default: 3
                  suspend:
                    description: Stop replaying.
                    type: boolean
                    default: false
                  adaptive:
                    description: Let each node choose maxPerRun and the streak by its backlog and results, beginning with
                      these.
                    type: boolean
                    default: false
                default: {}
              governance:
                description: The keys that decide who is a member, and which keys are revoked.
                type: object
                properties:
                  keys:
                    description: Names of MembershipKeys with purpose Governance; the operator makes <world>-governance when
                      empty.
                    type: array
                    maxItems: 16
                    x-kubernetes-list-type: set
                    items:
                      type: string
                      maxLength: 63
                      x-kubernetes-validations:
                      - rule: self.matches(r'^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$')
                        message: 'is not an id: use 1 to 63 lower-case letters, digits or ''-'', and begin and end with a
                          letter or digit'
                  threshold:
                    description: How many of them must sign.
                    type: integer
                    format: int32
                    minimum: 1
                    maximum: 16
                    default: 1
                  rules:
                    description: 'Protocol version to upgrade a running world to; this cannot be undone. The upgrade waits
                      until all validators support the version. Absent: the world keeps its version.'
                    type: integer
                    format: int32
                    minimum: 3
                    maximum: 4
                x-kubernetes-validations:
                - rule: 'self.threshold <= (has(self.keys) && size(self.keys) > 0 ? size(self.keys) : 1)'
                  message: 'threshold exceeds the number of governance keys: nothing could ever be signed'
                default:
                  threshold: 1
              updateStrategy:
                description: How a change reaches the pods that run.
                type: object
                properties:
                  type:
                    description: RollingUpdate replaces validators one at a time, each once the one before votes again, and
                      the writer last. OnDelete leaves each until you delete its pod.
                    type: string
                    maxLength: 32
                    enum: [RollingUpdate, OnDelete]
                    default: RollingUpdate
                  pause:
                    description: Replace no pod for now, gateways and observers included.
                    type: boolean
                    default: false
                  window:
                    description: Replace pods only in these hours; at any time when absent.
                    type: object
                    required: [start, end]
                    properties:
                      start:
                        description: When it opens, in UTC, such as 01:30.
                        type: string
                        maxLength: 5
                        x-kubernetes-validations:
                        - rule: self.matches(r'^([01][0-9]|2[0-3]):[0-5][0-9]$')
                          message: 'is not a time of day: write hours and minutes in UTC, such as 01:30'
                      end:
                        description: When it closes, in UTC, such as 05:00.
                        type: string
                        maxLength: 5
                        x-kubernetes-validations:
                        - rule: self.matches(r'^([01][0-9]|2[0-3]):[0-5][0-9]$')
                          message: 'is not a time of day: write hours and minutes in UTC, such as 01:30'
                    x-kubernetes-validations:
                    - rule: self.start != self.end
                      message: 'start and end are the same: the window would never be open'
              paused:
                description: The operator changes nothing; what runs goes on.
                type: boolean
                default: false
              hibernated:
                description: Stop all pods and keep the data.
                type: boolean
                default: false
              deletionPolicy:
                description: What happens when the World is deleted to what cannot be made again. Retain keeps the volumes,
                  the keys and the genesis, and a World of the same name can go on with them; Delete deletes them for ever.
                type: string
                maxLength: 32
                enum: [Retain, Delete]
                default: Retain
          status:
            description: What the world is; derived, and made again when lost.
            type: object
            properties:
              observedGeneration:
                description: Generation of the spec that this status speaks of.
                type: integer
                format: int64
                minimum: 0
                maximum: 9007199254740991
              conditions:
                description: 'What is true of this resource right now: Ready, Initialized, Progressing, Degraded, QuorumAvailable,
                  Moving, DirectoryConverged, RevocationsConverged, AlertsDelivered, Paused, FaultTolerant and FieldsEffective.'
                type: array
                maxItems: 16
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys: [type]
                items:
                  description: One statement about this resource.
                  type: object
                  required: [type, status, lastTransitionTime, reason, message]
                  properties:
                    type:
                      description: What the statement is about.
                      type: string
                      maxLength: 64
                      pattern: ^[A-Z][A-Za-z0-9]*$
                    status:
                      description: True, False, or Unknown while it is not known.
                      type: string
                      maxLength: 32
                      enum: ['True', 'False', Unknown]
                    observedGeneration:
                      description: Generation of the spec that was checked.
                      type: integer
                      format: int64
                      minimum: 0
                      maximum: 9007199254740991
                    lastTransitionTime:
                      description: When the status last changed.
                      type: string
                      maxLength: 40
                      format: date-time
                    reason:
                      description: A stable word for programs.
                      type: string
                      maxLength: 64
                      pattern: ^[A-Z][A-Za-z0-9]*$
                    message:
                      description: What it means and what to do, for people.
                      type: string
                      maxLength: 4096
              waits:
                description: The deadline of each wait that should end by itself.
                type: array
                maxItems: 16
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys: [id]
                items:
                  description: Something that the World waits for, and that should end by itself.
                  type: object
                  required: [id, condition, deadline]
                  properties:
                    id:
                      description: Identifies the wait. It changes when the wait makes progress.
                      type: string
                      maxLength: 63
                      minLength: 1
                    condition:
                      description: Type of the condition that waits.
                      type: string
                      maxLength: 64
                      pattern: ^[A-Z][A-Za-z0-9]*$
                    deadline:
                      description: When Degraded reports the wait, with the reason ProgressDeadlineExceeded.
                      type: string
                      maxLength: 40
                      format: date-time
              phase:
                description: One word that sums up the conditions, for people.
                type: string
                maxLength: 32
              genesisHash:
                description: Hash (BLAKE3) of the genesis, with which the world begins; set once.
                type: string
                maxLength: 64
                pattern: ^[0-9a-f]{64}$
              head:
                description: The newest committed block.
                type: object
                properties:
                  height:
                    description: Height of the block.
                    type: integer
                    format: int64
                    minimum: 0
                    maximum: 9007199254740991
                  blockHash:
                    description: Hash (BLAKE3) of the block.
                    type: string
                    maxLength: 64
                    pattern: ^[0-9a-f]{64}$
                  stateRoot:
                    description: Hash of the whole state of the world after the block.
                    type: string
                    maxLength: 64
                    pattern: ^[0-9a-f]{64}$
                  time:
                    description: Time that the block states.
                    type: string
                    maxLength: 40
                    format: date-time
                  term:
                    description: Term of the writer, as in sequencer.term, in which it was proposed.
                    type: integer
                    format: int64
                    minimum: 0
                    maximum: 9007199254740991
                  signers:
                    description: How many validators have signed that it is committed.
                    type: integer
                    format: int32
                    minimum: 0
                    maximum: 1000000
              sequencer:
                description: The validator that orders the actions (the writer), as its Lease says.
                type: object
                properties:
                  holder:
                    description: Name of the writer; empty while there is none.
                    type: string
                    maxLength: 253
                  term:
                    description: 'Number of its term, which only grows: so nodes refuse a former writer.'
                    type: integer
                    format: int64
                    minimum: 0
                    maximum: 9007199254740991
                  lease:
                    description: Name of the Lease.
                    type: string
                    maxLength: 253
              validators:
                description: The validators.
                type: object
                properties:
                  desired:
                    description: How many there should be, those made by hand included.
                    type: integer
                    format: int32
                    minimum: 0
                    maximum: 1000000
                  ready:
                    description: How many are ready.
                    type: integer
                    format: int32
                    minimum: 0
                    maximum: 1000000
                  inSync:
                    description: How many have the newest block.
                    type: integer
                    format: int32
                    minimum: 0
                    maximum: 1000000
                  quorum:
                    description: Weight that has to agree.
                    type: integer
                    format: int64
                    minimum: 0
                    maximum: 9007199254740991
                  tolerates:
                    description: How many may fail while blocks go on.
                    type: integer
                    format: int32
                    minimum: 0
                    maximum: 1000000
                  summary:
                    description: Ready and desired in one word, such as 3/4.
                    type: string
                    maxLength: 16
                  votes:
                    description: In a shared world, the weight that can vote and that of all parties, such as 3/4. There quorum
                      and tolerates are of the whole world too, and the other fields of this party.
                    type: string
                    maxLength: 48
              card:
                description: 'With spec.join, who this party is: public keys and addresses, signed. It is no secret; send
                  it to the others.'
                type: string
                maxLength: 131072
              parties:
                description: With spec.join, the parties of the world.
                type: array
                maxItems: 256
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys: [name]
                items:
                  description: One party, as the nodes of this one see it.
                  type: object
                  required: [name]
                  properties:
                    name:
                      description: Its name.
                      type: string
                      maxLength: 63
                      minLength: 1
                    members:
                      description: Ids of its validators.
                      type: array
                      maxItems: 256
                      x-kubernetes-list-type: set
                      items:
                        type: string
                        maxLength: 63
                    weight:
                      description: Weight of their votes.
                      type: integer
                      format: int64
                      minimum: 0
                      maximum: 9007199254740991
                    present:
                      description: Weight of those that can vote now.
                      type: integer
                      format: int64
                      minimum: 0
                      maximum: 9007199254740991
                    height:
                      description: Newest block that one of them is known to have.
                      type: integer
                      format: int64
                      minimum: 0
                      maximum: 9007199254740991
              selector:
                description: Selector of the validators' pods, for the scale subresource.
                type: string
                maxLength: 1024
              directory:
                description: The signed list of members and their keys (directory) that is in force.
                type: object
                properties:
                  epoch:
                    description: Its number (epoch); each change of members or keys brings the next.
                    type: integer
                    format: int64
                    minimum: 0
                    maximum: 9007199254740991
                  hash:
                    description: Its hash (BLAKE3).
                    type: string
                    maxLength: 64
                    pattern: ^[0-9a-f]{64}$
                  appliedBy:
                    description: How many nodes apply it.
                    type: integer
                    format: int32
                    minimum: 0
                    maximum: 1000000
              revocations:
                description: The last 1,024 revoked keys, and who has not confirmed them.
                type: array
                maxItems: 1024
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys: [keyId]
                items:
                  description: One revoked key.
                  type: object
                  required: [keyId]
                  properties:
                    keyId:
                      description: Id of the key.
                      type: string
                      maxLength: 32
                      pattern: ^[0-9a-f]{32}$
                    reason:
                      description: Why it was revoked.
                      type: string
                      maxLength: 256
                    revokedAt:
                      description: When it was revoked.
                      type: string
                      maxLength: 40
                      format: date-time
                    statement:
                      description: Hash (BLAKE3) of the signed statement.
                      type: string
                      maxLength: 64
                      pattern: ^[0-9a-f]{64}$
                    appliedBy:
                      description: How many nodes refuse the key.
                      type: integer
                      format: int32
                      minimum: 0
                      maximum: 1000000
                    pendingNodes:
                      description: Nodes that have not confirmed.
                      type: array
                      maxItems: 256
                      x-kubernetes-list-type: set
                      items:
                        type: string
                        maxLength: 63
              revokedKeys:
                description: How many keys are revoked.
                type: integer
                format: int32
                minimum: 0
                maximum: 1000000
              reconcile:
                description: The last comparison of the revoked keys of all validators. Its times move only when the status
                  changes otherwise; agentworld revocations status shows them as they are.
                type: object
                properties:
                  lastCheckpointTime:
                    description: When nodes last told each other checksums of the revoked keys they know.
                    type: string
                    maxLength: 40
                    format: date-time
                  lastReconcileTime:
                    description: When revocations were last compared.
                    type: string
                    maxLength: 40
                    format: date-time
                  nextReconcileTime:
                    description: When they are compared next.
                    type: string
                    maxLength: 40
                    format: date-time
                  drained:
                    description: Validators whose checksum was compared.
                    type: integer
                    format: int64
                    minimum: 0
                    maximum: 9007199254740991
                  inSync:
                    description: Validators that agreed, the one that compared included.
                    type: integer
                    format: int64
                    minimum: 0
                    maximum: 9007199254740991
                  diverged:
                    description: Validators that did not agree.
                    type: integer
                    format: int64
                    minimum: 0
                    maximum: 9007199254740991
                  merged:
                    description: Revocations that were taken over.
                    type: integer
                    format: int64
                    minimum: 0
                    maximum: 9007199254740991
                  rejected:
                    description: Validators in whose name somebody else sent a checksum.
                    type: integer
                    format: int64
                    minimum: 0
                    maximum: 9007199254740991
              replay:
                description: Alerts and dead letters of each validator that ever had an alert. Each is counted once for each
                  sink.
                type: array
                maxItems: 256
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys: [targetNode]
                items:
                  description: One validator, and the schedule by which its dead letters are replayed.
                  type: object
                  required: [targetNode]
                  properties:
                    targetNode:
                      description: Name of the Validator.
                      type: string
                      maxLength: 63
                      minLength: 1
                    lastReplayTime:
                      description: When its dead letters were last replayed.
                      type: string
                      maxLength: 40
                      format: date-time
                    nextReplayTime:
                      description: When they are replayed next; absent while there are none, or before the first time.
                      type: string
                      maxLength: 40
                      format: date-time
                    preferCapacityEvicted:
                      description: Whether the next run begins with a letter that was crowded out.
                      type: boolean
                    deadLetters:
                      description: Dead letters that are left.
                      type: integer
                      format: int64
                      minimum: 0
                      maximum: 9007199254740991
                    pending:
                      description: Alerts that wait for delivery.
                      type: integer
                      format: int64
                      minimum: 0
                      maximum: 9007199254740991
                    delivered:
                      description: Alerts that arrived.
                      type: integer
                      format: int64
                      minimum: 0
                      maximum: 9007199254740991
                    dropped:
                      description: Alerts that were given up.
                      type: integer
                      format: int64
                      minimum: 0
                      maximum: 9007199254740991
                    suppressed:
                      description: Findings that were counted in the next alert about the same, instead of raising one.
                      type: integer
                      format: int64
                      minimum: 0
                      maximum: 9007199254740991
                    replayedTotal:
                      description: Dead letters that were ever replayed.
                      type: integer
                      format: int64
                      minimum: 0
                      maximum: 9007199254740991
                    holder:
                      description: Who replays and holds the Lease for it, the operator or else the node itself.
                      type: string
                      maxLength: 253
                    decision:
                      description: With spec.replay.adaptive, what was changed last, and why.
                      type: string
                      maxLength: 1024
              deadLetters:
                description: Alerts of all nodes that no receiver took (dead letters).
                type: integer
                format: int64
                minimum: 0
                maximum: 9007199254740991
              alerts:
                description: The alerts of all validators.
                type: object
                properties:
                  lastEmitted:
                    description: When an alert was last raised, for each node and code.
                    type: array
                    maxItems: 512
                    x-kubernetes-list-type: map
                    x-kubernetes-list-map-keys: [node, code]
                    items:
                      description: One node and code.
                      type: object
                      required: [node, code, time]
                      properties:
                        node:
                          description: The node.
                          type: string
                          maxLength: 63
                          minLength: 1
                        code:
                          description: What the alert is about.
                          type: string
                          maxLength: 64
                          minLength: 1
                        time:
                          description: When it was last raised.
                          type: string
                          maxLength: 40
                          format: date-time
                  suppressed:
                    description: Findings that were counted in the next alert about the same, instead of raising one.
                    type: integer
                    format: int64
                    minimum: 0
                    maximum: 9007199254740991
                  counters:
                    description: 'What became of all alerts, each counted once for each sink: accepted = delivered + pending
                      + dead + dropped.'
                    type: object
                    properties:
                      accepted:
                        description: Alerts that were taken in.
                        type: integer
                        format: int64
                        minimum: 0
                        maximum: 9007199254740991
                      delivered:
                        description: Alerts that arrived.
                        type: integer
                        format: int64
                        minimum: 0
                        maximum: 9007199254740991
                      pending:
                        description: Alerts that wait.
                        type: integer
                        format: int64
                        minimum: 0
                        maximum: 9007199254740991
                      dead:
                        description: Alerts that are dead letters.
                        type: integer
                        format: int64
                        minimum: 0
                        maximum: 9007199254740991
                      dropped:
                        description: Alerts that were given up.
                        type: integer
                        format: int64
                        minimum: 0
                        maximum: 9007199254740991
              evidence:
                description: Proofs that validators signed twice, the first 16 that were found, each with both signed messages.
                  A node shows those that it holds at /v1/evidence.
                type: array
                maxItems: 16
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys: [hash]
                items:
                  description: One proof.
                  type: object
                  required: [hash, validator]
                  properties:
                    hash:
                      description: Hash (BLAKE3) of the proof.
                      type: string
                      maxLength: 64
                      pattern: ^[0-9a-f]{64}$
                    height:
                      description: Height of the two votes or proposals.
                      type: integer
                      format: int64
                      minimum: 0
                      maximum: 9007199254740991
                    term:
                      description: Term of the writer, as in sequencer.term.
                      type: integer
                      format: int64
                      minimum: 0
                      maximum: 9007199254740991
                    attempt:
                      description: Which attempt in this term to decide the block.
                      type: integer
                      format: int64
                      minimum: 0
                      maximum: 9007199254740991
                    phase:
                      description: 'What was signed twice: a proposal of a block, or a vote of the first phase (prevote) or
                        the second (precommit).'
                      type: string
                      maxLength: 32
                    firstBlockHash:
                      description: Block of one of them; absent for none.
                      type: string
                      maxLength: 64
                      pattern: ^[0-9a-f]{64}$
                    secondBlockHash:
                      description: Block of the other; absent for none.
                      type: string
                      maxLength: 64
                      pattern: ^[0-9a-f]{64}$
                    observedTime:
                      description: When it was found.
                      type: string
                      maxLength: 40
                      format: date-time
                    proof:
                      description: Both signed messages, as agentworld evidence check reads them. They are the base64 of the
                        encoded Equivocation of the wire, at most 944 characters.
                      type: string
                      maxLength: 1024
                      pattern: ^[A-Za-z0-9+/]+={0,2}$
                    validator:
                      description: Id of the validator that signed both.
                      type: string
                      maxLength: 63
                      minLength: 1
              observers:
                description: The observers; absent without any.
                type: object
                properties:
                  ready:
                    description: How many are ready.
                    type: integer
                    format: int32
                    minimum: 0
                    maximum: 1000000
                  address:
                    description: Host and port for agentworld observe --peer; absent while the peer port is not open to the
                      outside of the cluster.
                    type: string
                    maxLength: 512
              storage:
                description: How many validators hold the whole world, that is all blocks with all that belongs to them.
                type: object
                properties:
                  holders:
                    description: Validators that hold it, as they found when they last read their disks, and the bucket.
                    type: integer
                    format: int32
                    minimum: 0
                    maximum: 1000000
                  wanted:
                    description: How many should, 3 or all if there are fewer. Give more validators the role storage where
                      it is not reached.
                    type: integer
                    format: int32
                    minimum: 0
                    maximum: 1000000
                  missing:
                    description: Blocks, and parts of them, that validators lack and fetch from others.
                    type: integer
                    format: int64
                    minimum: 0
                    maximum: 9007199254740991
                  pendingNodes:
                    description: Validators with the role storage that do not hold it yet, or do not answer.
                    type: array
                    maxItems: 256
                    x-kubernetes-list-type: set
                    items:
                      type: string
                      maxLength: 63
                  bucketComplete:
                    description: Whether the bucket of spec.storage.objectStore holds it too. It is one of the holders if
                      it has the keys as well.
                    type: boolean
                  bucketHeight:
                    description: 'Last block up to which the bucket has all: these come back if everything else is lost.'
                    type: integer
                    format: int64
                    minimum: 0
                    maximum: 9007199254740991
                  bucketProblem:
                    description: Why nodes cannot use the bucket, new blocks do not get there, or no world could begin from
                      it, and what to do.
                    type: string
                    maxLength: 1024
                  bucketTime:
                    description: When the bucket last held all blocks. A world that makes none says so once an hour.
                    type: string
                    maxLength: 40
                    format: date-time
              endpoints:
                description: Where the world is reached.
                type: object
                properties:
                  gateway:
                    description: URL of the gateway inside the cluster.
                    type: string
                    maxLength: 2048
        x-kubernetes-validations:
        - rule: self.metadata.name.matches('^[a-z]([a-z0-9-]*[a-z0-9])?$') && size(self.metadata.name) <= 52
          message: 'the name of a World is 1 to 52 lower-case letters, digits or ''-'', begins with a letter and ends with
            a letter or digit: Services and keys are named after it'
        - rule: '(has(self.spec.worldId) ? self.spec.worldId : self.metadata.name) == (has(oldSelf.spec.worldId) ? oldSelf.spec.worldId
            : oldSelf.metadata.name)'
          message: 'worldId cannot be changed: it is part of every signature; make another World instead'
          fieldPath: .spec.worldId
        - rule: '!(has(oldSelf.status) && (has(oldSelf.status.genesisHash) || (has(oldSelf.status.conditions) && oldSelf.status.conditions.exists(c,
            c.type == ''Initialized'' && c.status == ''True'')))) || self.spec.genesis == oldSelf.spec.genesis'
          message: 'genesis cannot be changed once the world is initialized: every block hangs on it; change modules by proposals,
            or make another World instead'
          fieldPath: .spec.genesis
        - rule: '!has(oldSelf.status) || !has(oldSelf.status.genesisHash) || (has(self.spec.join) == has(oldSelf.spec.join)
            && (!has(self.spec.join) || (has(self.spec.join.genesisHash) && self.spec.join.genesisHash == oldSelf.status.genesisHash)))'
          message: 'join cannot be added, removed or given another genesisHash once the world is initialized: make another
            World instead'
          fieldPath: .spec.join
        - rule: '!has(self.spec.join) || !has(self.spec.genesis) || ![has(self.spec.genesis.modules), has(self.spec.genesis.beat),
            has(self.spec.genesis.state), has(self.spec.genesis.rules), has(self.spec.genesis.maxStateBytes), has(self.spec.genesis.parameters)].exists(given,
            given)'
          message: 'a party makes no genesis: remove spec.genesis; agentworld found takes it for all'
          fieldPath: .spec.join
        - rule: '!has(self.spec.join) || !has(self.spec.restore) || !(has(self.spec.restore.height) || self.spec.restore.newKeys)'
          message: 'one party cannot take the world back to a height or give it new keys: remove that from spec.restore'
          fieldPath: .spec.join
        - rule: (has(self.spec.validators.template.storage.size) && (self.spec.validators.template.storage.size == '' || !self.spec.validators.template.storage.size.matches(r'^[1-9][0-9]{0,14}(\.[0-9]{1,3})?(k|M|G|T|P|Ki|Mi|Gi|Ti|Pi)?$')))
            || ((has(oldSelf.status) && has(oldSelf.status.conditions) && oldSelf.status.conditions.exists(c, c.type == 'Degraded'
            && c.status == 'True')) || quantity(self.spec.validators.template.storage.size).compareTo(quantity(oldSelf.spec.validators.template.storage.size))
            >= 0)
          message: 'a volume cannot shrink: keep the size or make it larger'
          fieldPath: .spec.validators.template.storage.size
        - rule: '(has(oldSelf.status) && has(oldSelf.status.conditions) && oldSelf.status.conditions.exists(c, c.type == ''Degraded''
            && c.status == ''True'')) || (has(self.spec.validators.template.storage.storageClassName) ? self.spec.validators.template.storage.storageClassName
            : '''') == (has(oldSelf.spec.validators.template.storage.storageClassName) ? oldSelf.spec.validators.template.storage.storageClassName
            : '''')'
          message: 'the storage class of a volume cannot be changed: make another Validator instead'
          fieldPath: .spec.validators.template.storage.storageClassName
