{{- /* Made from node/agentworld_core/manifests by hack/generate-resources; edit those. */}}
{{- if .Values.crds.enabled }}
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: worlds.agentworld.dev
  labels:
    {{- include "agent-world.labels" . | nindent 4 }}
  {{- if .Values.crds.keep }}
  annotations:
    helm.sh/resource-policy: keep
  {{- end }}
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
        description: World is a deterministic, replayable simulation for agents. It defines the validators that run the simulation,
          the gateways through which agents reach it, and the keys that govern its membership.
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
            description: Desired state of the World.
            type: object
            properties:
              worldId:
                description: Id of the world on the network and in every signature. Defaults to the name of this resource.
                  Immutable.
                type: string
                maxLength: 63
                x-kubernetes-validations:
                - rule: self.matches(r'^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$')
                  message: 'is not an id: use 1 to 63 lower-case letters, digits or ''-'', and begin and end with a letter
                    or digit'
              image:
                description: Container image of the node pods. If omitted, the node image that the operator was installed
                  with is used.
                type: object
                properties:
                  repository:
                    description: Image repository, including the registry unless it is the default registry. Defaults to the
                      repository of the node image that the operator was installed with.
                    type: string
                    maxLength: 255
                    x-kubernetes-validations:
                    - rule: self.matches(r'^[a-zA-Z0-9][a-zA-Z0-9._:/-]*$')
                      message: 'is not an image repository: use letters, digits and . _ : / -, such as registry.example.com/node'
                  tag:
                    description: Image tag. Ignored if digest is set. If repository is set without a tag or a digest, the
                      tag is latest.
                    type: string
                    maxLength: 128
                    x-kubernetes-validations:
                    - rule: self.matches(r'^[A-Za-z0-9_][A-Za-z0-9._-]*$')
                      message: 'is not an image tag: use letters, digits and . _ -, and do not begin with . or -'
                  digest:
                    description: 'Image digest, in the form sha256: followed by 64 hex digits. Takes precedence over tag.'
                    type: string
                    maxLength: 71
                    x-kubernetes-validations:
                    - rule: self.matches(r'^sha256:[0-9a-f]{64}$')
                      message: 'is not a digest: use sha256: followed by 64 lower-case hex digits'
                  pullPolicy:
                    description: Image pull policy of the node containers.
                    type: string
                    maxLength: 32
                    enum: [Always, IfNotPresent, Never]
                  pullSecrets:
                    description: Secrets that hold the credentials for pulling the image.
                    type: array
                    maxItems: 16
                    x-kubernetes-list-type: map
                    x-kubernetes-list-map-keys: [name]
                    items:
                      description: A reference to an image pull Secret in the namespace of this resource.
                      type: object
                      required: [name]
                      properties:
                        name:
                          description: Name of the Secret.
                          type: string
                          maxLength: 253
                          minLength: 1
              genesis:
                description: Initial modules, state and protocol settings. They are recorded in the genesis, the signed first
                  document from which all blocks descend, so they are immutable once the world is initialized. By default,
                  the world starts empty and without modules.
                type: object
                properties:
                  modules:
                    description: Modules that are active from the first block. A module is a WebAssembly program that implements
                      rules of the world. The code and manifests are embedded in the genesis and may total 896 KiB; add larger
                      modules later with `agentworld module publish`. The ConfigMaps can be deleted once the world is initialized.
                    type: array
                    maxItems: 64
                    x-kubernetes-list-type: map
                    x-kubernetes-list-map-keys: [moduleId]
                    items:
                      description: 'A module that is active from the first block. Its manifest must be stored next to its
                        code: for the key counter.wasm, under counter.json or, failing that, under manifest.json.'
                      type: object
                      required: [moduleId, version, artifact]
                      properties:
                        moduleId:
                          description: Id of the module. Must match the module's manifest.
                          type: string
                          maxLength: 63
                          x-kubernetes-validations:
                          - rule: self.matches(r'^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$')
                            message: 'is not an id: use 1 to 63 lower-case letters, digits or ''-'', and begin and end with
                              a letter or digit'
                        version:
                          description: Version of the module, such as 1.0.0. Must match the module's manifest.
                          type: string
                          maxLength: 32
                          x-kubernetes-validations:
                          - rule: self.matches(r'^[0-9A-Za-z][0-9A-Za-z.+-]*$')
                            message: 'is not a version: use letters, digits and . + -, such as 1.0.0'
                        artifact:
                          description: Location of the module's WebAssembly code.
                          type: object
                          properties:
                            configMapKeyRef:
                              description: ConfigMap key that holds the file, in the namespace of this resource. Set either
                                this field or blob.
                              type: object
                              required: [name, key]
                              properties:
                                name:
                                  description: Name of the ConfigMap.
                                  type: string
                                  maxLength: 253
                                  minLength: 1
                                key:
                                  description: Key of the file in the ConfigMap's binaryData, as written by `kubectl create
                                    configmap --from-file`.
                                  type: string
                                  maxLength: 253
                                  x-kubernetes-validations:
                                  - rule: self.matches(r'^[-._a-zA-Z0-9]+$')
                                    message: 'is not the name of an entry: use a-z A-Z 0-9 - . _'
                            blob:
                              description: 'Content id of the file: its BLAKE3 hash, as 64 hex digits. The file is searched
                                for in the ConfigMaps of this namespace that have the label agentworld.dev/artifact: "true".'
                              type: string
                              maxLength: 64
                              x-kubernetes-validations:
                              - rule: self.matches(r'^[0-9a-f]{64}$')
                                message: 'is not a content id: use 64 lower-case hex digits'
                          x-kubernetes-validations:
                          - rule: has(self.configMapKeyRef) != has(self.blob)
                            message: 'name exactly one source: configMapKeyRef or blob'
                  beat:
                    description: Interval between beats, the periodic timer events that let modules act without an action
                      from an agent. 0s disables beats. Beats produce blocks only while an active module subscribes to step.beat.
                      Fixed by the genesis, 1s in a new world. A duration such as 500ms, 15s, 1m30s or 24h.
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
                    description: 'Initial state of a fork: the file that `agentworld fork` creates from another world''s state
                      at some height. The fork must have a different worldId. Agents keep their keys.'
                    type: object
                    properties:
                      configMapKeyRef:
                        description: ConfigMap key that holds the file, in the namespace of this resource. Set either this
                          field or blob.
                        type: object
                        required: [name, key]
                        properties:
                          name:
                            description: Name of the ConfigMap.
                            type: string
                            maxLength: 253
                            minLength: 1
                          key:
                            description: Key of the file in the ConfigMap's binaryData, as written by `kubectl create configmap
                              --from-file`.
                            type: string
                            maxLength: 253
                            x-kubernetes-validations:
                            - rule: self.matches(r'^[-._a-zA-Z0-9]+$')
                              message: 'is not the name of an entry: use a-z A-Z 0-9 - . _'
                      blob:
                        description: 'Content id of the file: its BLAKE3 hash, as 64 hex digits. The file is searched for
                          in the ConfigMaps of this namespace that have the label agentworld.dev/artifact: "true".'
                        type: string
                        maxLength: 64
                        x-kubernetes-validations:
                        - rule: self.matches(r'^[0-9a-f]{64}$')
                          message: 'is not a content id: use 64 lower-case hex digits'
                    x-kubernetes-validations:
                    - rule: has(self.configMapKeyRef) != has(self.blob)
                      message: 'name exactly one source: configMapKeyRef or blob'
                  rules:
                    description: Protocol version, which defines the result of every action. Defaults to the newest version,
                      except that it defaults to 3 on Kubernetes if the image differs from the operator's and maxStateBytes
                      is omitted. Nodes that do not support the version exit with the error newer_format. Fixed by the genesis,
                      4 in a new world.
                    type: integer
                    format: int32
                    minimum: 1
                    maximum: 4
                  maxStateBytes:
                    description: Initial size limit of the world's state, in bytes. Defaults to 134217728 (128 MiB). Nodes
                      need about four times as much memory. Use `agentworld proposal state-limit` to change the limit of a
                      running world. Requires protocol version 4 or later. Fixed by the genesis.
                    type: integer
                    format: int64
                    minimum: 65536
                    maximum: 1099511627776
                  parameters:
                    description: Unused. Named parameters for the kernel and the modules, as integers or strings.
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
                description: Join a shared world, which several parties run together, instead of creating a genesis. The name
                  of this resource is the name of the party, and worldId is the id of the shared world. The parties jointly
                  decide on the members, the governance threshold and the fault model.
                type: object
                properties:
                  genesisHash:
                    description: Genesis hash of the shared world. No other genesis is accepted. While this is omitted, the
                      party creates its keys, publishes its card in status.card, and waits.
                    type: string
                    maxLength: 64
                    x-kubernetes-validations:
                    - rule: self.matches(r'^[0-9a-f]{64}$')
                      message: 'is not a content id: use 64 lower-case hex digits'
                  peers:
                    description: Bootstrap addresses (host:port) of nodes of the shared world. After the first contact, members
                      are found without them.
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
                    description: Addresses (host:port) at which the other parties reach this party's validators. The first
                      belongs to <world>-0, the second to <world>-1, and so on. A validator without an address must be able
                      to connect to a quorum of the others.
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
                    description: Service that is created for each validator on Kubernetes. The validator's entry in addresses
                      must route to this Service. A validator without an entry uses the address of its load balancer.
                    type: object
                    properties:
                      type:
                        description: Type of the Services. With NodePort, the port of each entry in addresses is used as the
                          node port.
                        type: string
                        maxLength: 32
                        enum: [ClusterIP, NodePort, LoadBalancer]
                        default: LoadBalancer
                      annotations:
                        description: Annotations to add to the Services.
                        type: object
                        maxProperties: 32
                        additionalProperties:
                          type: string
                          maxLength: 4096
                    default: {}
              validators:
                description: Validators that the operator creates for the world.
                type: object
                properties:
                  replicas:
                    description: Number of Validators, named <world>-<n>, that the operator maintains. Set it to 0 to use
                      only manually created Validators. `kubectl scale` changes this field.
                    type: integer
                    format: int32
                    minimum: 0
                    maximum: 100
                    default: 1
                  template:
                    description: Template for the pods and volumes of these Validators.
                    type: object
                    properties:
                      resources:
                        description: Resource requests and limits of the validator's container.
                        type: object
                        properties:
                          requests:
                            description: 'Compute resources that are reserved for the container, such as cpu: 250m and memory:
                              1Gi.'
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
                            description: 'Maximum compute resources that the container may use, such as cpu: 2 and memory:
                              1Gi.'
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
                        description: Additional environment variables for the node's container, such as HTTPS_PROXY.
                        type: array
                        maxItems: 32
                        x-kubernetes-list-type: map
                        x-kubernetes-list-map-keys: [name]
                        items:
                          description: An environment variable of the container.
                          type: object
                          required: [name]
                          properties:
                            name:
                              description: Name of the environment variable.
                              type: string
                              maxLength: 128
                              minLength: 1
                              x-kubernetes-validations:
                              - rule: self.matches(r'^[A-Za-z_][A-Za-z0-9_]*$')
                                message: 'is not a variable name: use letters, digits and ''_'', and do not begin with a digit'
                            value:
                              description: Value of the environment variable.
                              type: string
                              maxLength: 4096
                      nodeSelector:
                        description: Labels that a Kubernetes node must have for the pod to be scheduled on it.
                        type: object
                        maxProperties: 32
                        additionalProperties:
                          type: string
                          maxLength: 63
                      tolerations:
                        description: Tolerations that allow the pod to run on tainted Kubernetes nodes.
                        type: array
                        maxItems: 32
                        x-kubernetes-list-type: atomic
                        items:
                          description: A toleration, which allows the pod to run on Kubernetes nodes that have a matching
                            taint.
                          type: object
                          properties:
                            key:
                              description: Taint key to match. An empty key with the operator Exists matches all taints.
                              type: string
                              maxLength: 316
                            operator:
                              description: Equal matches taints with the given value, and Exists matches any value. Defaults
                                to Equal.
                              type: string
                              maxLength: 32
                              enum: [Equal, Exists]
                            value:
                              description: Taint value to match with the operator Equal.
                              type: string
                              maxLength: 63
                            effect:
                              description: Taint effect to match. If omitted, all effects match.
                              type: string
                              maxLength: 32
                              enum: [NoSchedule, PreferNoSchedule, NoExecute]
                            tolerationSeconds:
                              description: Number of seconds for which the pod stays on a node after a matching NoExecute
                                taint is added. If omitted, the pod stays indefinitely.
                              type: integer
                              format: int64
                              minimum: 0
                              maximum: 9007199254740991
                      affinity:
                        description: Node affinity, pod affinity and pod anti-affinity rules for scheduling the pod.
                        type: object
                        properties:
                          nodeAffinity:
                            description: Rules that select Kubernetes nodes by their labels or fields.
                            type: object
                            properties:
                              requiredDuringSchedulingIgnoredDuringExecution:
                                description: Requirements that a node must meet for the pod to be scheduled on it.
                                type: object
                                required: [nodeSelectorTerms]
                                properties:
                                  nodeSelectorTerms:
                                    description: Node selector terms. A node must match at least one of them.
                                    type: array
                                    maxItems: 16
                                    x-kubernetes-list-type: atomic
                                    minItems: 1
                                    items:
                                      description: A set of requirements, all of which a Kubernetes node must meet.
                                      type: object
                                      properties:
                                        matchExpressions:
                                          description: Requirements on the labels of the node.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: A requirement on one label or field of a Kubernetes node.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: Label key or field path that the requirement applies to.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: Relationship between the label or field and the values.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist, Gt, Lt]
                                              values:
                                                description: Values to compare with. Gt and Lt take exactly one, and Exists
                                                  and DoesNotExist take none.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                                        matchFields:
                                          description: Requirements on the fields of the node, such as metadata.name.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: A requirement on one label or field of a Kubernetes node.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: Label key or field path that the requirement applies to.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: Relationship between the label or field and the values.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist, Gt, Lt]
                                              values:
                                                description: Values to compare with. Gt and Lt take exactly one, and Exists
                                                  and DoesNotExist take none.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                              preferredDuringSchedulingIgnoredDuringExecution:
                                description: Preferences that the scheduler tries to satisfy when it chooses a node.
                                type: array
                                maxItems: 16
                                x-kubernetes-list-type: atomic
                                items:
                                  description: A weighted preference for the Kubernetes nodes that match a term.
                                  type: object
                                  required: [weight, preference]
                                  properties:
                                    weight:
                                      description: Weight of this preference, from 1 to 100.
                                      type: integer
                                      format: int32
                                      minimum: 1
                                      maximum: 100
                                    preference:
                                      description: Requirements that a preferred node meets.
                                      type: object
                                      properties:
                                        matchExpressions:
                                          description: Requirements on the labels of the node.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: A requirement on one label or field of a Kubernetes node.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: Label key or field path that the requirement applies to.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: Relationship between the label or field and the values.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist, Gt, Lt]
                                              values:
                                                description: Values to compare with. Gt and Lt take exactly one, and Exists
                                                  and DoesNotExist take none.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                                        matchFields:
                                          description: Requirements on the fields of the node, such as metadata.name.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: A requirement on one label or field of a Kubernetes node.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: Label key or field path that the requirement applies to.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: Relationship between the label or field and the values.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist, Gt, Lt]
                                              values:
                                                description: Values to compare with. Gt and Lt take exactly one, and Exists
                                                  and DoesNotExist take none.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                          podAffinity:
                            description: Rules that place the pod in the same topology domain as other pods.
                            type: object
                            properties:
                              requiredDuringSchedulingIgnoredDuringExecution:
                                description: Terms that must all be satisfied for the pod to be scheduled.
                                type: array
                                maxItems: 8
                                x-kubernetes-list-type: atomic
                                items:
                                  description: A set of pods whose topology domain this pod should share (affinity) or avoid
                                    (anti-affinity).
                                  type: object
                                  required: [topologyKey]
                                  properties:
                                    topologyKey:
                                      description: Node label that defines the topology domain, such as kubernetes.io/hostname
                                        or topology.kubernetes.io/zone.
                                      type: string
                                      maxLength: 316
                                      minLength: 1
                                    labelSelector:
                                      description: Selects the pods that the term refers to. If omitted, no pods match.
                                      type: object
                                      properties:
                                        matchLabels:
                                          description: Labels that an object must have, with exactly these values.
                                          type: object
                                          maxProperties: 32
                                          additionalProperties:
                                            type: string
                                            maxLength: 63
                                        matchExpressions:
                                          description: Label requirements, all of which must be met.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: A requirement on the value or the presence of one label.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: Label key that the requirement applies to.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: Relationship between the label and the values.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist]
                                              values:
                                                description: Values to compare with. Required for In and NotIn, and must be
                                                  empty for Exists and DoesNotExist.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                                    matchLabelKeys:
                                      description: Label keys for which the selected pods must have the same values as this
                                        pod.
                                      type: array
                                      maxItems: 16
                                      x-kubernetes-list-type: atomic
                                      items:
                                        type: string
                                        maxLength: 316
                                    mismatchLabelKeys:
                                      description: Label keys for which the selected pods must have different values than
                                        this pod.
                                      type: array
                                      maxItems: 16
                                      x-kubernetes-list-type: atomic
                                      items:
                                        type: string
                                        maxLength: 316
                                    namespaces:
                                      description: Namespaces in which pods are selected. Defaults to the namespace of this
                                        resource, unless namespaceSelector is set.
                                      type: array
                                      maxItems: 32
                                      x-kubernetes-list-type: atomic
                                      items:
                                        type: string
                                        maxLength: 63
                                    namespaceSelector:
                                      description: Selects, by label, the namespaces in which pods are selected.
                                      type: object
                                      properties:
                                        matchLabels:
                                          description: Labels that an object must have, with exactly these values.
                                          type: object
                                          maxProperties: 32
                                          additionalProperties:
                                            type: string
                                            maxLength: 63
                                        matchExpressions:
                                          description: Label requirements, all of which must be met.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: A requirement on the value or the presence of one label.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: Label key that the requirement applies to.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: Relationship between the label and the values.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist]
                                              values:
                                                description: Values to compare with. Required for In and NotIn, and must be
                                                  empty for Exists and DoesNotExist.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                              preferredDuringSchedulingIgnoredDuringExecution:
                                description: Terms that the scheduler tries to satisfy when it chooses a node.
                                type: array
                                maxItems: 8
                                x-kubernetes-list-type: atomic
                                items:
                                  description: A weighted preference for a pod affinity or anti-affinity term.
                                  type: object
                                  required: [weight, podAffinityTerm]
                                  properties:
                                    weight:
                                      description: Weight of this preference, from 1 to 100.
                                      type: integer
                                      format: int32
                                      minimum: 1
                                      maximum: 100
                                    podAffinityTerm:
                                      description: The pods and the topology domain that this preference refers to.
                                      type: object
                                      required: [topologyKey]
                                      properties:
                                        topologyKey:
                                          description: Node label that defines the topology domain, such as kubernetes.io/hostname
                                            or topology.kubernetes.io/zone.
                                          type: string
                                          maxLength: 316
                                          minLength: 1
                                        labelSelector:
                                          description: Selects the pods that the term refers to. If omitted, no pods match.
                                          type: object
                                          properties:
                                            matchLabels:
                                              description: Labels that an object must have, with exactly these values.
                                              type: object
                                              maxProperties: 32
                                              additionalProperties:
                                                type: string
                                                maxLength: 63
                                            matchExpressions:
                                              description: Label requirements, all of which must be met.
                                              type: array
                                              maxItems: 16
                                              x-kubernetes-list-type: atomic
                                              items:
                                                description: A requirement on the value or the presence of one label.
                                                type: object
                                                required: [key, operator]
                                                properties:
                                                  key:
                                                    description: Label key that the requirement applies to.
                                                    type: string
                                                    maxLength: 316
                                                    minLength: 1
                                                  operator:
                                                    description: Relationship between the label and the values.
                                                    type: string
                                                    maxLength: 32
                                                    enum: [In, NotIn, Exists, DoesNotExist]
                                                  values:
                                                    description: Values to compare with. Required for In and NotIn, and must
                                                      be empty for Exists and DoesNotExist.
                                                    type: array
                                                    maxItems: 32
                                                    x-kubernetes-list-type: atomic
                                                    items:
                                                      type: string
                                                      maxLength: 63
                                        matchLabelKeys:
                                          description: Label keys for which the selected pods must have the same values as
                                            this pod.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            type: string
                                            maxLength: 316
                                        mismatchLabelKeys:
                                          description: Label keys for which the selected pods must have different values than
                                            this pod.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            type: string
                                            maxLength: 316
                                        namespaces:
                                          description: Namespaces in which pods are selected. Defaults to the namespace of
                                            this resource, unless namespaceSelector is set.
                                          type: array
                                          maxItems: 32
                                          x-kubernetes-list-type: atomic
                                          items:
                                            type: string
                                            maxLength: 63
                                        namespaceSelector:
                                          description: Selects, by label, the namespaces in which pods are selected.
                                          type: object
                                          properties:
                                            matchLabels:
                                              description: Labels that an object must have, with exactly these values.
                                              type: object
                                              maxProperties: 32
                                              additionalProperties:
                                                type: string
                                                maxLength: 63
                                            matchExpressions:
                                              description: Label requirements, all of which must be met.
                                              type: array
                                              maxItems: 16
                                              x-kubernetes-list-type: atomic
                                              items:
                                                description: A requirement on the value or the presence of one label.
                                                type: object
                                                required: [key, operator]
                                                properties:
                                                  key:
                                                    description: Label key that the requirement applies to.
                                                    type: string
                                                    maxLength: 316
                                                    minLength: 1
                                                  operator:
                                                    description: Relationship between the label and the values.
                                                    type: string
                                                    maxLength: 32
                                                    enum: [In, NotIn, Exists, DoesNotExist]
                                                  values:
                                                    description: Values to compare with. Required for In and NotIn, and must
                                                      be empty for Exists and DoesNotExist.
                                                    type: array
                                                    maxItems: 32
                                                    x-kubernetes-list-type: atomic
                                                    items:
                                                      type: string
                                                      maxLength: 63
                          podAntiAffinity:
                            description: Rules that keep the pod out of the topology domains of other pods.
                            type: object
                            properties:
                              requiredDuringSchedulingIgnoredDuringExecution:
                                description: Terms that must all be satisfied for the pod to be scheduled.
                                type: array
                                maxItems: 8
                                x-kubernetes-list-type: atomic
                                items:
                                  description: A set of pods whose topology domain this pod should share (affinity) or avoid
                                    (anti-affinity).
                                  type: object
                                  required: [topologyKey]
                                  properties:
                                    topologyKey:
                                      description: Node label that defines the topology domain, such as kubernetes.io/hostname
                                        or topology.kubernetes.io/zone.
                                      type: string
                                      maxLength: 316
                                      minLength: 1
                                    labelSelector:
                                      description: Selects the pods that the term refers to. If omitted, no pods match.
                                      type: object
                                      properties:
                                        matchLabels:
                                          description: Labels that an object must have, with exactly these values.
                                          type: object
                                          maxProperties: 32
                                          additionalProperties:
                                            type: string
                                            maxLength: 63
                                        matchExpressions:
                                          description: Label requirements, all of which must be met.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: A requirement on the value or the presence of one label.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: Label key that the requirement applies to.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: Relationship between the label and the values.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist]
                                              values:
                                                description: Values to compare with. Required for In and NotIn, and must be
                                                  empty for Exists and DoesNotExist.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                                    matchLabelKeys:
                                      description: Label keys for which the selected pods must have the same values as this
                                        pod.
                                      type: array
                                      maxItems: 16
                                      x-kubernetes-list-type: atomic
                                      items:
                                        type: string
                                        maxLength: 316
                                    mismatchLabelKeys:
                                      description: Label keys for which the selected pods must have different values than
                                        this pod.
                                      type: array
                                      maxItems: 16
                                      x-kubernetes-list-type: atomic
                                      items:
                                        type: string
                                        maxLength: 316
                                    namespaces:
                                      description: Namespaces in which pods are selected. Defaults to the namespace of this
                                        resource, unless namespaceSelector is set.
                                      type: array
                                      maxItems: 32
                                      x-kubernetes-list-type: atomic
                                      items:
                                        type: string
                                        maxLength: 63
                                    namespaceSelector:
                                      description: Selects, by label, the namespaces in which pods are selected.
                                      type: object
                                      properties:
                                        matchLabels:
                                          description: Labels that an object must have, with exactly these values.
                                          type: object
                                          maxProperties: 32
                                          additionalProperties:
                                            type: string
                                            maxLength: 63
                                        matchExpressions:
                                          description: Label requirements, all of which must be met.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: A requirement on the value or the presence of one label.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: Label key that the requirement applies to.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: Relationship between the label and the values.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist]
                                              values:
                                                description: Values to compare with. Required for In and NotIn, and must be
                                                  empty for Exists and DoesNotExist.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                              preferredDuringSchedulingIgnoredDuringExecution:
                                description: Terms that the scheduler tries to satisfy when it chooses a node.
                                type: array
                                maxItems: 8
                                x-kubernetes-list-type: atomic
                                items:
                                  description: A weighted preference for a pod affinity or anti-affinity term.
                                  type: object
                                  required: [weight, podAffinityTerm]
                                  properties:
                                    weight:
                                      description: Weight of this preference, from 1 to 100.
                                      type: integer
                                      format: int32
                                      minimum: 1
                                      maximum: 100
                                    podAffinityTerm:
                                      description: The pods and the topology domain that this preference refers to.
                                      type: object
                                      required: [topologyKey]
                                      properties:
                                        topologyKey:
                                          description: Node label that defines the topology domain, such as kubernetes.io/hostname
                                            or topology.kubernetes.io/zone.
                                          type: string
                                          maxLength: 316
                                          minLength: 1
                                        labelSelector:
                                          description: Selects the pods that the term refers to. If omitted, no pods match.
                                          type: object
                                          properties:
                                            matchLabels:
                                              description: Labels that an object must have, with exactly these values.
                                              type: object
                                              maxProperties: 32
                                              additionalProperties:
                                                type: string
                                                maxLength: 63
                                            matchExpressions:
                                              description: Label requirements, all of which must be met.
                                              type: array
                                              maxItems: 16
                                              x-kubernetes-list-type: atomic
                                              items:
                                                description: A requirement on the value or the presence of one label.
                                                type: object
                                                required: [key, operator]
                                                properties:
                                                  key:
                                                    description: Label key that the requirement applies to.
                                                    type: string
                                                    maxLength: 316
                                                    minLength: 1
                                                  operator:
                                                    description: Relationship between the label and the values.
                                                    type: string
                                                    maxLength: 32
                                                    enum: [In, NotIn, Exists, DoesNotExist]
                                                  values:
                                                    description: Values to compare with. Required for In and NotIn, and must
                                                      be empty for Exists and DoesNotExist.
                                                    type: array
                                                    maxItems: 32
                                                    x-kubernetes-list-type: atomic
                                                    items:
                                                      type: string
                                                      maxLength: 63
                                        matchLabelKeys:
                                          description: Label keys for which the selected pods must have the same values as
                                            this pod.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            type: string
                                            maxLength: 316
                                        mismatchLabelKeys:
                                          description: Label keys for which the selected pods must have different values than
                                            this pod.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            type: string
                                            maxLength: 316
                                        namespaces:
                                          description: Namespaces in which pods are selected. Defaults to the namespace of
                                            this resource, unless namespaceSelector is set.
                                          type: array
                                          maxItems: 32
                                          x-kubernetes-list-type: atomic
                                          items:
                                            type: string
                                            maxLength: 63
                                        namespaceSelector:
                                          description: Selects, by label, the namespaces in which pods are selected.
                                          type: object
                                          properties:
                                            matchLabels:
                                              description: Labels that an object must have, with exactly these values.
                                              type: object
                                              maxProperties: 32
                                              additionalProperties:
                                                type: string
                                                maxLength: 63
                                            matchExpressions:
                                              description: Label requirements, all of which must be met.
                                              type: array
                                              maxItems: 16
                                              x-kubernetes-list-type: atomic
                                              items:
                                                description: A requirement on the value or the presence of one label.
                                                type: object
                                                required: [key, operator]
                                                properties:
                                                  key:
                                                    description: Label key that the requirement applies to.
                                                    type: string
                                                    maxLength: 316
                                                    minLength: 1
                                                  operator:
                                                    description: Relationship between the label and the values.
                                                    type: string
                                                    maxLength: 32
                                                    enum: [In, NotIn, Exists, DoesNotExist]
                                                  values:
                                                    description: Values to compare with. Required for In and NotIn, and must
                                                      be empty for Exists and DoesNotExist.
                                                    type: array
                                                    maxItems: 32
                                                    x-kubernetes-list-type: atomic
                                                    items:
                                                      type: string
                                                      maxLength: 63
                      topologySpreadConstraints:
                        description: Constraints on how the pods are spread across zones or Kubernetes nodes. By default,
                          the scheduler spreads them across nodes where possible.
                        type: array
                        maxItems: 8
                        x-kubernetes-list-type: map
                        x-kubernetes-list-map-keys: [topologyKey, whenUnsatisfiable]
                        items:
                          description: A constraint on how matching pods are spread across topology domains, such as nodes
                            or zones.
                          type: object
                          required: [topologyKey, whenUnsatisfiable]
                          properties:
                            topologyKey:
                              description: Node label that defines the topology domain, such as topology.kubernetes.io/zone.
                              type: string
                              maxLength: 316
                              minLength: 1
                            whenUnsatisfiable:
                              description: 'Action to take if the constraint cannot be satisfied: leave the pod pending (DoNotSchedule),
                                or schedule it with the least skew (ScheduleAnyway).'
                              type: string
                              maxLength: 32
                              enum: [DoNotSchedule, ScheduleAnyway]
                            maxSkew:
                              description: Maximum difference in the number of matching pods between two domains.
                              type: integer
                              format: int32
                              minimum: 1
                              maximum: 100
                              default: 1
                            minDomains:
                              description: Minimum number of eligible domains. Allowed only with DoNotSchedule.
                              type: integer
                              format: int32
                              minimum: 1
                              maximum: 1000
                            labelSelector:
                              description: Selects the pods that are counted in each domain. The operator adds no selector,
                                so if this is omitted, no pods are counted and the constraint has no effect.
                              type: object
                              properties:
                                matchLabels:
                                  description: Labels that an object must have, with exactly these values.
                                  type: object
                                  maxProperties: 32
                                  additionalProperties:
                                    type: string
                                    maxLength: 63
                                matchExpressions:
                                  description: Label requirements, all of which must be met.
                                  type: array
                                  maxItems: 16
                                  x-kubernetes-list-type: atomic
                                  items:
                                    description: A requirement on the value or the presence of one label.
                                    type: object
                                    required: [key, operator]
                                    properties:
                                      key:
                                        description: Label key that the requirement applies to.
                                        type: string
                                        maxLength: 316
                                        minLength: 1
                                      operator:
                                        description: Relationship between the label and the values.
                                        type: string
                                        maxLength: 32
                                        enum: [In, NotIn, Exists, DoesNotExist]
                                      values:
                                        description: Values to compare with. Required for In and NotIn, and must be empty
                                          for Exists and DoesNotExist.
                                        type: array
                                        maxItems: 32
                                        x-kubernetes-list-type: atomic
                                        items:
                                          type: string
                                          maxLength: 63
                            matchLabelKeys:
                              description: Label keys for which the counted pods must have the same values as this pod.
                              type: array
                              maxItems: 16
                              x-kubernetes-list-type: atomic
                              items:
                                type: string
                                maxLength: 316
                            nodeAffinityPolicy:
                              description: Whether nodes that the pod's node affinity or node selector excludes are left out
                                of the calculation (Honor) or included (Ignore). Defaults to Honor.
                              type: string
                              maxLength: 32
                              enum: [Honor, Ignore]
                            nodeTaintsPolicy:
                              description: Whether nodes with taints that the pod does not tolerate are left out of the calculation
                                (Honor) or included (Ignore). Defaults to Ignore.
                              type: string
                              maxLength: 32
                              enum: [Honor, Ignore]
                      priorityClassName:
                        description: Name of the PriorityClass of the pod.
                        type: string
                        maxLength: 253
                      podLabels:
                        description: Additional labels for the pod. The prefixes agentworld.dev/ and app.kubernetes.io/ are
                          reserved.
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
                        description: Additional annotations for the pod. The prefix agentworld.dev/ is reserved.
                        type: object
                        maxProperties: 32
                        x-kubernetes-validations:
                        - rule: self.all(k, !k.startsWith('agentworld.dev/'))
                          message: 'annotations of agentworld.dev/ are set by the operator: choose another prefix'
                        additionalProperties:
                          type: string
                          maxLength: 4096
                      storage:
                        description: Persistent volume that holds the validator's data.
                        type: object
                        properties:
                          size:
                            description: Size of the volume. It can be increased if the storage class allows volume expansion.
                              It cannot be decreased, except while the resource is Degraded, so that you can revert an increase
                              that the cluster rejected.
                            type: string
                            maxLength: 24
                            x-kubernetes-validations:
                            - rule: self.matches(r'^[1-9][0-9]{0,14}(\.[0-9]{1,3})?(k|M|G|T|P|Ki|Mi|Gi|Ti|Pi)?$')
                              message: 'is not a size: use a number with a unit, such as 10Gi or 500M'
                            default: 10Gi
                          maxSize:
                            description: Size up to which the operator expands the volume automatically, by 50% each time
                              it is 80% full. The storage class must allow volume expansion. If omitted, the volume is not
                              expanded automatically.
                            type: string
                            maxLength: 24
                            x-kubernetes-validations:
                            - rule: self.matches(r'^[1-9][0-9]{0,14}(\.[0-9]{1,3})?(k|M|G|T|P|Ki|Mi|Gi|Ti|Pi)?$')
                              message: 'is not a size: use a number with a unit, such as 10Gi or 500M'
                          storageClassName:
                            description: Name of the StorageClass of the volume. Defaults to the cluster's default class.
                              It cannot be changed, except while the resource is Degraded, and a change never affects an existing
                              volume.
                            type: string
                            maxLength: 253
                            minLength: 1
                          labels:
                            description: Additional labels for the PersistentVolumeClaim, for example for backup or cost tools.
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
                            description: Additional annotations for the PersistentVolumeClaim.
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
                description: Fault model of the consensus, and the size and rate of blocks.
                type: object
                properties:
                  faultModel:
                    description: Fault model of the consensus. Byzantine requires more than two thirds of the voting weight
                      for a quorum, and tolerates malicious validators. Crash requires more than half, and tolerates only
                      validators that stop.
                    type: string
                    maxLength: 32
                    enum: [Byzantine, Crash]
                    default: Byzantine
                  blockInterval:
                    description: Minimum time between two blocks. It is also the longest time that an action waits for the
                      next block to be proposed. Fixed by the genesis, 100ms in a new world. A duration such as 500ms, 15s,
                      1m30s or 24h.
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
                    description: Maximum number of actions in a block. Fixed by the genesis, 4096 in a new world.
                    type: integer
                    format: int32
                    minimum: 1
                    maximum: 4096
                  maxPayloadBytes:
                    description: Maximum total size of the actions in a block, in bytes. Values above 960 KiB have the same
                      effect as 960 KiB. Fixed by the genesis, 4194304 in a new world.
                    type: integer
                    format: int32
                    minimum: 1024
                    maximum: 16777216
                default: {}
              mempool:
                description: Limits of the mempool, in which each node keeps the actions that are waiting for a block.
                type: object
                properties:
                  maxActions:
                    description: Maximum number of pending actions on a node. Further actions are rejected as busy. The last
                      1/16 is reserved for senders with few pending actions, and governance keys may exceed the limit slightly.
                    type: integer
                    format: int32
                    minimum: 1
                    maximum: 1000000
                    default: 10000
                  maxPerActor:
                    description: Maximum number of pending actions from one actor on a node. Must not exceed maxActions.
                    type: integer
                    format: int32
                    minimum: 1
                    maximum: 4096
                    default: 256
                  maxPerSource:
                    description: Maximum number of pending actions from one client address or peer. Defaults to half of maxActions,
                      and 0 disables the limit. The last 1/16 is reserved for senders with few pending actions.
                    type: integer
                    format: int32
                    minimum: 0
                    maximum: 1000000
                  expiry:
                    description: Time after which a node discards an action that is still pending. 0s disables the expiry.
                      A duration such as 500ms, 15s, 1m30s or 24h.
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
                    description: Number of threads that verify signatures on each node. Defaults to one per core, up to eight.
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
                description: Lease timings of the sequencer, the validator that orders actions (also called the writer). They
                  determine how quickly another validator takes over when it fails, and must satisfy leaseDuration > renewDeadline
                  > retryPeriod x 1.2.
                type: object
                properties:
                  leaseDuration:
                    description: Time for which the sequencer may fail to renew its lease before another validator takes over.
                      A duration such as 500ms, 15s, 1m30s or 24h.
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
                    description: Time for which the sequencer keeps trying to renew its lease before it stops ordering actions.
                      A duration such as 500ms, 15s, 1m30s or 24h.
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
                    description: Delay between two attempts to acquire or renew the lease. A duration such as 500ms, 15s,
                      1m30s or 24h.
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
                description: Snapshots, retention and size limit of the nodes' data, and the bucket that backs up the ledger.
                type: object
                properties:
                  snapshotChunkBytes:
                    description: Unused. Target size of a snapshot chunk, in bytes.
                    type: integer
                    format: int32
                    minimum: 4096
                    maximum: 4194304
                    default: 262144
                  journalEventsPerSegment:
                    description: Number of events in one segment of the journal, which is the record of all events. Fixed
                      by the genesis, 4096 in a new world.
                    type: integer
                    format: int32
                    minimum: 1
                    maximum: 65536
                  snapshotInterval:
                    description: Number of blocks between two snapshots. A snapshot is a copy of the whole state. Fixed by
                      the genesis, 256 in a new world.
                    type: integer
                    format: int32
                    minimum: 1
                    maximum: 1000000
                  retainSnapshots:
                    description: Number of snapshots that each node retains.
                    type: integer
                    format: int32
                    minimum: 1
                    maximum: 1000
                    default: 10
                  maxBlobBytes:
                    description: Size limit of a node's database file, in bytes. A node that reaches it stops accepting new
                      actions. If omitted, there is no limit.
                    type: integer
                    format: int64
                    minimum: 1048576
                    maximum: 9007199254740991
                  objectStore:
                    description: S3-compatible bucket that holds an additional copy of all blocks and the data that they refer
                      to. Nodes with the role storage upload to it. They never delete objects, and the bucket must have no
                      lifecycle rule that does.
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
                        description: URL of the object store, without a path or credentials. Defaults to the AWS S3 endpoint
                          of the region.
                        type: string
                        maxLength: 2048
                        x-kubernetes-validations:
                        - rule: self.matches(r'^(?i:https?)://[^/@\s]+/?$')
                          message: must be an http or https URL of a host, without credentials
                      region:
                        description: Region of the bucket. Defaults to the region in the endpoint's host name, or otherwise
                          to us-east-1.
                        type: string
                        maxLength: 63
                      prefix:
                        description: Key prefix within the bucket. Each World stores its objects below this prefix, in a directory
                          named after its worldId.
                        type: string
                        maxLength: 512
                      pathStyle:
                        description: Use path-style addressing, which puts the bucket name into the URL's path instead of
                          its host name.
                        type: boolean
                        default: true
                      secretRef:
                        description: Secret with the credentials for the bucket, under the keys accessKeyId and secretAccessKey.
                          Nothing is stored without it, because nodes never use the cloud identity of their machine.
                        type: object
                        required: [name]
                        properties:
                          name:
                            description: Name of the Secret, in the namespace of this resource.
                            type: string
                            maxLength: 253
                            minLength: 1
                  pruneToBucket:
                    description: Let nodes with the role storage delete the blocks that are older than their retained snapshots,
                      after reading them back from objectStore. Volumes then stop growing, and old blocks are served from
                      the bucket, which holds their only copy. Receipts of pruned actions can no longer be looked up by id.
                      If you disable this again, the nodes download all blocks. Requires objectStore with a secretRef.
                    type: boolean
                x-kubernetes-validations:
                - rule: '!has(self.pruneToBucket) || !self.pruneToBucket || (has(self.objectStore) && has(self.objectStore.secretRef))'
                  message: pruneToBucket requires objectStore with a secretRef
                  fieldPath: .pruneToBucket
                default: {}
              backup:
                description: Encrypted backup of the world's keys, which is stored in the bucket of spec.storage.objectStore.
                type: object
                properties:
                  recipients:
                    description: Public age keys (age1…) for which the key backup is encrypted. The backup is stored in the
                      bucket, and contains the world's private keys, network identities and manifests. Anyone who has the
                      private key of a recipient can therefore govern the world. If the list is empty, no key backup is written
                      and you must back up the keys yourself.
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
                description: 'Restore a lost world from its backup in a bucket. The original world must no longer be running.
                  The World waits while the bucket holds no backup of it. This field is ignored once the world is initialized,
                  so it can stay in the manifest: applying the same manifest to a new cluster then restores the world. Outside
                  Kubernetes, use `agentworld restore` instead.'
                type: object
                properties:
                  from:
                    description: Bucket that holds the backup. Defaults to spec.storage.objectStore, in which case the restored
                      world continues to write to the same bucket.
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
                        description: URL of the object store, without a path or credentials. Defaults to the AWS S3 endpoint
                          of the region.
                        type: string
                        maxLength: 2048
                        x-kubernetes-validations:
                        - rule: self.matches(r'^(?i:https?)://[^/@\s]+/?$')
                          message: must be an http or https URL of a host, without credentials
                      region:
                        description: Region of the bucket. Defaults to the region in the endpoint's host name, or otherwise
                          to us-east-1.
                        type: string
                        maxLength: 63
                      prefix:
                        description: Key prefix within the bucket. Each World stores its objects below this prefix, in a directory
                          named after its worldId.
                        type: string
                        maxLength: 512
                      pathStyle:
                        description: Use path-style addressing, which puts the bucket name into the URL's path instead of
                          its host name.
                        type: boolean
                        default: true
                      secretRef:
                        description: Secret with the credentials for the bucket, under the keys accessKeyId and secretAccessKey.
                          Nothing is stored without it, because nodes never use the cloud identity of their machine.
                        type: object
                        required: [name]
                        properties:
                          name:
                            description: Name of the Secret, in the namespace of this resource.
                            type: string
                            maxLength: 253
                            minLength: 1
                  identityRef:
                    description: Secret with the age identity (private key) that decrypts the world's key backup. It can be
                      deleted once the world is initialized. Not required if MembershipKeys supply the keys through secretRef.
                    type: object
                    required: [name]
                    properties:
                      name:
                        description: Name of the Secret, in the namespace of this resource.
                        type: string
                        maxLength: 253
                        minLength: 1
                      key:
                        description: Key of the entry in the Secret that holds the file written by age-keygen. `kubectl create
                          secret generic --from-file` uses the file's name as the key.
                        type: string
                        maxLength: 253
                        x-kubernetes-validations:
                        - rule: self.matches(r'^[-._a-zA-Z0-9]+$')
                          message: 'is not the name of an entry: use a-z A-Z 0-9 - . _'
                        default: key.txt
                  height:
                    description: Height of the last block to restore. Defaults to the latest block. Later blocks are left
                      out permanently, so spec.storage.objectStore must then use a different prefix than from.
                    type: integer
                    format: int64
                    minimum: 1
                    maximum: 9007199254740991
                  genesisHash:
                    description: Expected genesis hash of the world. Set it, because anyone with write access to the bucket
                      could put another world there. If omitted, an Event reports the hash of the restored world, and nothing
                      is restored if the bucket holds several.
                    type: string
                    maxLength: 64
                    x-kubernetes-validations:
                    - rule: self.matches(r'^[0-9a-f]{64}$')
                      message: 'is not a content id: use 64 lower-case hex digits'
                  newKeys:
                    description: Give all validators new keys if too few of their keys can be restored for a quorum. The World
                      then waits until the holders of the governance keys have signed the membership directory with the new
                      keys.
                    type: boolean
                    default: false
              gateway:
                description: Gateways, the non-voting nodes that serve the HTTP API to agents and tools.
                type: object
                properties:
                  replicas:
                    description: Number of pods to run.
                    type: integer
                    format: int32
                    minimum: 0
                    maximum: 100
                    default: 1
                  service:
                    description: Service that exposes these pods.
                    type: object
                    properties:
                      type:
                        description: Type of the Service.
                        type: string
                        maxLength: 32
                        enum: [ClusterIP, NodePort, LoadBalancer]
                        default: ClusterIP
                      port:
                        description: HTTP port of the Service.
                        type: integer
                        format: int32
                        minimum: 1
                        maximum: 65535
                        default: 8080
                      annotations:
                        description: Annotations to add to the Service.
                        type: object
                        maxProperties: 32
                        additionalProperties:
                          type: string
                          maxLength: 4096
                    default: {}
                  template:
                    description: Template for these pods.
                    type: object
                    properties:
                      resources:
                        description: Resource requests and limits of the node's container.
                        type: object
                        properties:
                          requests:
                            description: 'Compute resources that are reserved for the container, such as cpu: 250m and memory:
                              1Gi.'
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
                            description: 'Maximum compute resources that the container may use, such as cpu: 2 and memory:
                              1Gi.'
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
                        description: Additional environment variables for the node's container, such as HTTPS_PROXY.
                        type: array
                        maxItems: 32
                        x-kubernetes-list-type: map
                        x-kubernetes-list-map-keys: [name]
                        items:
                          description: An environment variable of the container.
                          type: object
                          required: [name]
                          properties:
                            name:
                              description: Name of the environment variable.
                              type: string
                              maxLength: 128
                              minLength: 1
                              x-kubernetes-validations:
                              - rule: self.matches(r'^[A-Za-z_][A-Za-z0-9_]*$')
                                message: 'is not a variable name: use letters, digits and ''_'', and do not begin with a digit'
                            value:
                              description: Value of the environment variable.
                              type: string
                              maxLength: 4096
                      nodeSelector:
                        description: Labels that a Kubernetes node must have for the pod to be scheduled on it.
                        type: object
                        maxProperties: 32
                        additionalProperties:
                          type: string
                          maxLength: 63
                      tolerations:
                        description: Tolerations that allow the pod to run on tainted Kubernetes nodes.
                        type: array
                        maxItems: 32
                        x-kubernetes-list-type: atomic
                        items:
                          description: A toleration, which allows the pod to run on Kubernetes nodes that have a matching
                            taint.
                          type: object
                          properties:
                            key:
                              description: Taint key to match. An empty key with the operator Exists matches all taints.
                              type: string
                              maxLength: 316
                            operator:
                              description: Equal matches taints with the given value, and Exists matches any value. Defaults
                                to Equal.
                              type: string
                              maxLength: 32
                              enum: [Equal, Exists]
                            value:
                              description: Taint value to match with the operator Equal.
                              type: string
                              maxLength: 63
                            effect:
                              description: Taint effect to match. If omitted, all effects match.
                              type: string
                              maxLength: 32
                              enum: [NoSchedule, PreferNoSchedule, NoExecute]
                            tolerationSeconds:
                              description: Number of seconds for which the pod stays on a node after a matching NoExecute
                                taint is added. If omitted, the pod stays indefinitely.
                              type: integer
                              format: int64
                              minimum: 0
                              maximum: 9007199254740991
                      affinity:
                        description: Node affinity, pod affinity and pod anti-affinity rules for scheduling the pod.
                        type: object
                        properties:
                          nodeAffinity:
                            description: Rules that select Kubernetes nodes by their labels or fields.
                            type: object
                            properties:
                              requiredDuringSchedulingIgnoredDuringExecution:
                                description: Requirements that a node must meet for the pod to be scheduled on it.
                                type: object
                                required: [nodeSelectorTerms]
                                properties:
                                  nodeSelectorTerms:
                                    description: Node selector terms. A node must match at least one of them.
                                    type: array
                                    maxItems: 16
                                    x-kubernetes-list-type: atomic
                                    minItems: 1
                                    items:
                                      description: A set of requirements, all of which a Kubernetes node must meet.
                                      type: object
                                      properties:
                                        matchExpressions:
                                          description: Requirements on the labels of the node.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: A requirement on one label or field of a Kubernetes node.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: Label key or field path that the requirement applies to.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: Relationship between the label or field and the values.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist, Gt, Lt]
                                              values:
                                                description: Values to compare with. Gt and Lt take exactly one, and Exists
                                                  and DoesNotExist take none.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                                        matchFields:
                                          description: Requirements on the fields of the node, such as metadata.name.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: A requirement on one label or field of a Kubernetes node.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: Label key or field path that the requirement applies to.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: Relationship between the label or field and the values.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist, Gt, Lt]
                                              values:
                                                description: Values to compare with. Gt and Lt take exactly one, and Exists
                                                  and DoesNotExist take none.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                              preferredDuringSchedulingIgnoredDuringExecution:
                                description: Preferences that the scheduler tries to satisfy when it chooses a node.
                                type: array
                                maxItems: 16
                                x-kubernetes-list-type: atomic
                                items:
                                  description: A weighted preference for the Kubernetes nodes that match a term.
                                  type: object
                                  required: [weight, preference]
                                  properties:
                                    weight:
                                      description: Weight of this preference, from 1 to 100.
                                      type: integer
                                      format: int32
                                      minimum: 1
                                      maximum: 100
                                    preference:
                                      description: Requirements that a preferred node meets.
                                      type: object
                                      properties:
                                        matchExpressions:
                                          description: Requirements on the labels of the node.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: A requirement on one label or field of a Kubernetes node.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: Label key or field path that the requirement applies to.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: Relationship between the label or field and the values.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist, Gt, Lt]
                                              values:
                                                description: Values to compare with. Gt and Lt take exactly one, and Exists
                                                  and DoesNotExist take none.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                                        matchFields:
                                          description: Requirements on the fields of the node, such as metadata.name.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: A requirement on one label or field of a Kubernetes node.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: Label key or field path that the requirement applies to.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: Relationship between the label or field and the values.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist, Gt, Lt]
                                              values:
                                                description: Values to compare with. Gt and Lt take exactly one, and Exists
                                                  and DoesNotExist take none.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                          podAffinity:
                            description: Rules that place the pod in the same topology domain as other pods.
                            type: object
                            properties:
                              requiredDuringSchedulingIgnoredDuringExecution:
                                description: Terms that must all be satisfied for the pod to be scheduled.
                                type: array
                                maxItems: 8
                                x-kubernetes-list-type: atomic
                                items:
                                  description: A set of pods whose topology domain this pod should share (affinity) or avoid
                                    (anti-affinity).
                                  type: object
                                  required: [topologyKey]
                                  properties:
                                    topologyKey:
                                      description: Node label that defines the topology domain, such as kubernetes.io/hostname
                                        or topology.kubernetes.io/zone.
                                      type: string
                                      maxLength: 316
                                      minLength: 1
                                    labelSelector:
                                      description: Selects the pods that the term refers to. If omitted, no pods match.
                                      type: object
                                      properties:
                                        matchLabels:
                                          description: Labels that an object must have, with exactly these values.
                                          type: object
                                          maxProperties: 32
                                          additionalProperties:
                                            type: string
                                            maxLength: 63
                                        matchExpressions:
                                          description: Label requirements, all of which must be met.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: A requirement on the value or the presence of one label.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: Label key that the requirement applies to.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: Relationship between the label and the values.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist]
                                              values:
                                                description: Values to compare with. Required for In and NotIn, and must be
                                                  empty for Exists and DoesNotExist.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                                    matchLabelKeys:
                                      description: Label keys for which the selected pods must have the same values as this
                                        pod.
                                      type: array
                                      maxItems: 16
                                      x-kubernetes-list-type: atomic
                                      items:
                                        type: string
                                        maxLength: 316
                                    mismatchLabelKeys:
                                      description: Label keys for which the selected pods must have different values than
                                        this pod.
                                      type: array
                                      maxItems: 16
                                      x-kubernetes-list-type: atomic
                                      items:
                                        type: string
                                        maxLength: 316
                                    namespaces:
                                      description: Namespaces in which pods are selected. Defaults to the namespace of this
                                        resource, unless namespaceSelector is set.
                                      type: array
                                      maxItems: 32
                                      x-kubernetes-list-type: atomic
                                      items:
                                        type: string
                                        maxLength: 63
                                    namespaceSelector:
                                      description: Selects, by label, the namespaces in which pods are selected.
                                      type: object
                                      properties:
                                        matchLabels:
                                          description: Labels that an object must have, with exactly these values.
                                          type: object
                                          maxProperties: 32
                                          additionalProperties:
                                            type: string
                                            maxLength: 63
                                        matchExpressions:
                                          description: Label requirements, all of which must be met.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: A requirement on the value or the presence of one label.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: Label key that the requirement applies to.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: Relationship between the label and the values.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist]
                                              values:
                                                description: Values to compare with. Required for In and NotIn, and must be
                                                  empty for Exists and DoesNotExist.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                              preferredDuringSchedulingIgnoredDuringExecution:
                                description: Terms that the scheduler tries to satisfy when it chooses a node.
                                type: array
                                maxItems: 8
                                x-kubernetes-list-type: atomic
                                items:
                                  description: A weighted preference for a pod affinity or anti-affinity term.
                                  type: object
                                  required: [weight, podAffinityTerm]
                                  properties:
                                    weight:
                                      description: Weight of this preference, from 1 to 100.
                                      type: integer
                                      format: int32
                                      minimum: 1
                                      maximum: 100
                                    podAffinityTerm:
                                      description: The pods and the topology domain that this preference refers to.
                                      type: object
                                      required: [topologyKey]
                                      properties:
                                        topologyKey:
                                          description: Node label that defines the topology domain, such as kubernetes.io/hostname
                                            or topology.kubernetes.io/zone.
                                          type: string
                                          maxLength: 316
                                          minLength: 1
                                        labelSelector:
                                          description: Selects the pods that the term refers to. If omitted, no pods match.
                                          type: object
                                          properties:
                                            matchLabels:
                                              description: Labels that an object must have, with exactly these values.
                                              type: object
                                              maxProperties: 32
                                              additionalProperties:
                                                type: string
                                                maxLength: 63
                                            matchExpressions:
                                              description: Label requirements, all of which must be met.
                                              type: array
                                              maxItems: 16
                                              x-kubernetes-list-type: atomic
                                              items:
                                                description: A requirement on the value or the presence of one label.
                                                type: object
                                                required: [key, operator]
                                                properties:
                                                  key:
                                                    description: Label key that the requirement applies to.
                                                    type: string
                                                    maxLength: 316
                                                    minLength: 1
                                                  operator:
                                                    description: Relationship between the label and the values.
                                                    type: string
                                                    maxLength: 32
                                                    enum: [In, NotIn, Exists, DoesNotExist]
                                                  values:
                                                    description: Values to compare with. Required for In and NotIn, and must
                                                      be empty for Exists and DoesNotExist.
                                                    type: array
                                                    maxItems: 32
                                                    x-kubernetes-list-type: atomic
                                                    items:
                                                      type: string
                                                      maxLength: 63
                                        matchLabelKeys:
                                          description: Label keys for which the selected pods must have the same values as
                                            this pod.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            type: string
                                            maxLength: 316
                                        mismatchLabelKeys:
                                          description: Label keys for which the selected pods must have different values than
                                            this pod.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            type: string
                                            maxLength: 316
                                        namespaces:
                                          description: Namespaces in which pods are selected. Defaults to the namespace of
                                            this resource, unless namespaceSelector is set.
                                          type: array
                                          maxItems: 32
                                          x-kubernetes-list-type: atomic
                                          items:
                                            type: string
                                            maxLength: 63
                                        namespaceSelector:
                                          description: Selects, by label, the namespaces in which pods are selected.
                                          type: object
                                          properties:
                                            matchLabels:
                                              description: Labels that an object must have, with exactly these values.
                                              type: object
                                              maxProperties: 32
                                              additionalProperties:
                                                type: string
                                                maxLength: 63
                                            matchExpressions:
                                              description: Label requirements, all of which must be met.
                                              type: array
                                              maxItems: 16
                                              x-kubernetes-list-type: atomic
                                              items:
                                                description: A requirement on the value or the presence of one label.
                                                type: object
                                                required: [key, operator]
                                                properties:
                                                  key:
                                                    description: Label key that the requirement applies to.
                                                    type: string
                                                    maxLength: 316
                                                    minLength: 1
                                                  operator:
                                                    description: Relationship between the label and the values.
                                                    type: string
                                                    maxLength: 32
                                                    enum: [In, NotIn, Exists, DoesNotExist]
                                                  values:
                                                    description: Values to compare with. Required for In and NotIn, and must
                                                      be empty for Exists and DoesNotExist.
                                                    type: array
                                                    maxItems: 32
                                                    x-kubernetes-list-type: atomic
                                                    items:
                                                      type: string
                                                      maxLength: 63
                          podAntiAffinity:
                            description: Rules that keep the pod out of the topology domains of other pods.
                            type: object
                            properties:
                              requiredDuringSchedulingIgnoredDuringExecution:
                                description: Terms that must all be satisfied for the pod to be scheduled.
                                type: array
                                maxItems: 8
                                x-kubernetes-list-type: atomic
                                items:
                                  description: A set of pods whose topology domain this pod should share (affinity) or avoid
                                    (anti-affinity).
                                  type: object
                                  required: [topologyKey]
                                  properties:
                                    topologyKey:
                                      description: Node label that defines the topology domain, such as kubernetes.io/hostname
                                        or topology.kubernetes.io/zone.
                                      type: string
                                      maxLength: 316
                                      minLength: 1
                                    labelSelector:
                                      description: Selects the pods that the term refers to. If omitted, no pods match.
                                      type: object
                                      properties:
                                        matchLabels:
                                          description: Labels that an object must have, with exactly these values.
                                          type: object
                                          maxProperties: 32
                                          additionalProperties:
                                            type: string
                                            maxLength: 63
                                        matchExpressions:
                                          description: Label requirements, all of which must be met.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: A requirement on the value or the presence of one label.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: Label key that the requirement applies to.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: Relationship between the label and the values.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist]
                                              values:
                                                description: Values to compare with. Required for In and NotIn, and must be
                                                  empty for Exists and DoesNotExist.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                                    matchLabelKeys:
                                      description: Label keys for which the selected pods must have the same values as this
                                        pod.
                                      type: array
                                      maxItems: 16
                                      x-kubernetes-list-type: atomic
                                      items:
                                        type: string
                                        maxLength: 316
                                    mismatchLabelKeys:
                                      description: Label keys for which the selected pods must have different values than
                                        this pod.
                                      type: array
                                      maxItems: 16
                                      x-kubernetes-list-type: atomic
                                      items:
                                        type: string
                                        maxLength: 316
                                    namespaces:
                                      description: Namespaces in which pods are selected. Defaults to the namespace of this
                                        resource, unless namespaceSelector is set.
                                      type: array
                                      maxItems: 32
                                      x-kubernetes-list-type: atomic
                                      items:
                                        type: string
                                        maxLength: 63
                                    namespaceSelector:
                                      description: Selects, by label, the namespaces in which pods are selected.
                                      type: object
                                      properties:
                                        matchLabels:
                                          description: Labels that an object must have, with exactly these values.
                                          type: object
                                          maxProperties: 32
                                          additionalProperties:
                                            type: string
                                            maxLength: 63
                                        matchExpressions:
                                          description: Label requirements, all of which must be met.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: A requirement on the value or the presence of one label.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: Label key that the requirement applies to.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: Relationship between the label and the values.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist]
                                              values:
                                                description: Values to compare with. Required for In and NotIn, and must be
                                                  empty for Exists and DoesNotExist.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                              preferredDuringSchedulingIgnoredDuringExecution:
                                description: Terms that the scheduler tries to satisfy when it chooses a node.
                                type: array
                                maxItems: 8
                                x-kubernetes-list-type: atomic
                                items:
                                  description: A weighted preference for a pod affinity or anti-affinity term.
                                  type: object
                                  required: [weight, podAffinityTerm]
                                  properties:
                                    weight:
                                      description: Weight of this preference, from 1 to 100.
                                      type: integer
                                      format: int32
                                      minimum: 1
                                      maximum: 100
                                    podAffinityTerm:
                                      description: The pods and the topology domain that this preference refers to.
                                      type: object
                                      required: [topologyKey]
                                      properties:
                                        topologyKey:
                                          description: Node label that defines the topology domain, such as kubernetes.io/hostname
                                            or topology.kubernetes.io/zone.
                                          type: string
                                          maxLength: 316
                                          minLength: 1
                                        labelSelector:
                                          description: Selects the pods that the term refers to. If omitted, no pods match.
                                          type: object
                                          properties:
                                            matchLabels:
                                              description: Labels that an object must have, with exactly these values.
                                              type: object
                                              maxProperties: 32
                                              additionalProperties:
                                                type: string
                                                maxLength: 63
                                            matchExpressions:
                                              description: Label requirements, all of which must be met.
                                              type: array
                                              maxItems: 16
                                              x-kubernetes-list-type: atomic
                                              items:
                                                description: A requirement on the value or the presence of one label.
                                                type: object
                                                required: [key, operator]
                                                properties:
                                                  key:
                                                    description: Label key that the requirement applies to.
                                                    type: string
                                                    maxLength: 316
                                                    minLength: 1
                                                  operator:
                                                    description: Relationship between the label and the values.
                                                    type: string
                                                    maxLength: 32
                                                    enum: [In, NotIn, Exists, DoesNotExist]
                                                  values:
                                                    description: Values to compare with. Required for In and NotIn, and must
                                                      be empty for Exists and DoesNotExist.
                                                    type: array
                                                    maxItems: 32
                                                    x-kubernetes-list-type: atomic
                                                    items:
                                                      type: string
                                                      maxLength: 63
                                        matchLabelKeys:
                                          description: Label keys for which the selected pods must have the same values as
                                            this pod.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            type: string
                                            maxLength: 316
                                        mismatchLabelKeys:
                                          description: Label keys for which the selected pods must have different values than
                                            this pod.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            type: string
                                            maxLength: 316
                                        namespaces:
                                          description: Namespaces in which pods are selected. Defaults to the namespace of
                                            this resource, unless namespaceSelector is set.
                                          type: array
                                          maxItems: 32
                                          x-kubernetes-list-type: atomic
                                          items:
                                            type: string
                                            maxLength: 63
                                        namespaceSelector:
                                          description: Selects, by label, the namespaces in which pods are selected.
                                          type: object
                                          properties:
                                            matchLabels:
                                              description: Labels that an object must have, with exactly these values.
                                              type: object
                                              maxProperties: 32
                                              additionalProperties:
                                                type: string
                                                maxLength: 63
                                            matchExpressions:
                                              description: Label requirements, all of which must be met.
                                              type: array
                                              maxItems: 16
                                              x-kubernetes-list-type: atomic
                                              items:
                                                description: A requirement on the value or the presence of one label.
                                                type: object
                                                required: [key, operator]
                                                properties:
                                                  key:
                                                    description: Label key that the requirement applies to.
                                                    type: string
                                                    maxLength: 316
                                                    minLength: 1
                                                  operator:
                                                    description: Relationship between the label and the values.
                                                    type: string
                                                    maxLength: 32
                                                    enum: [In, NotIn, Exists, DoesNotExist]
                                                  values:
                                                    description: Values to compare with. Required for In and NotIn, and must
                                                      be empty for Exists and DoesNotExist.
                                                    type: array
                                                    maxItems: 32
                                                    x-kubernetes-list-type: atomic
                                                    items:
                                                      type: string
                                                      maxLength: 63
                      topologySpreadConstraints:
                        description: Constraints on how the pods are spread across zones or Kubernetes nodes. By default,
                          the scheduler spreads them across nodes where possible.
                        type: array
                        maxItems: 8
                        x-kubernetes-list-type: map
                        x-kubernetes-list-map-keys: [topologyKey, whenUnsatisfiable]
                        items:
                          description: A constraint on how matching pods are spread across topology domains, such as nodes
                            or zones.
                          type: object
                          required: [topologyKey, whenUnsatisfiable]
                          properties:
                            topologyKey:
                              description: Node label that defines the topology domain, such as topology.kubernetes.io/zone.
                              type: string
                              maxLength: 316
                              minLength: 1
                            whenUnsatisfiable:
                              description: 'Action to take if the constraint cannot be satisfied: leave the pod pending (DoNotSchedule),
                                or schedule it with the least skew (ScheduleAnyway).'
                              type: string
                              maxLength: 32
                              enum: [DoNotSchedule, ScheduleAnyway]
                            maxSkew:
                              description: Maximum difference in the number of matching pods between two domains.
                              type: integer
                              format: int32
                              minimum: 1
                              maximum: 100
                              default: 1
                            minDomains:
                              description: Minimum number of eligible domains. Allowed only with DoNotSchedule.
                              type: integer
                              format: int32
                              minimum: 1
                              maximum: 1000
                            labelSelector:
                              description: Selects the pods that are counted in each domain. The operator adds no selector,
                                so if this is omitted, no pods are counted and the constraint has no effect.
                              type: object
                              properties:
                                matchLabels:
                                  description: Labels that an object must have, with exactly these values.
                                  type: object
                                  maxProperties: 32
                                  additionalProperties:
                                    type: string
                                    maxLength: 63
                                matchExpressions:
                                  description: Label requirements, all of which must be met.
                                  type: array
                                  maxItems: 16
                                  x-kubernetes-list-type: atomic
                                  items:
                                    description: A requirement on the value or the presence of one label.
                                    type: object
                                    required: [key, operator]
                                    properties:
                                      key:
                                        description: Label key that the requirement applies to.
                                        type: string
                                        maxLength: 316
                                        minLength: 1
                                      operator:
                                        description: Relationship between the label and the values.
                                        type: string
                                        maxLength: 32
                                        enum: [In, NotIn, Exists, DoesNotExist]
                                      values:
                                        description: Values to compare with. Required for In and NotIn, and must be empty
                                          for Exists and DoesNotExist.
                                        type: array
                                        maxItems: 32
                                        x-kubernetes-list-type: atomic
                                        items:
                                          type: string
                                          maxLength: 63
                            matchLabelKeys:
                              description: Label keys for which the counted pods must have the same values as this pod.
                              type: array
                              maxItems: 16
                              x-kubernetes-list-type: atomic
                              items:
                                type: string
                                maxLength: 316
                            nodeAffinityPolicy:
                              description: Whether nodes that the pod's node affinity or node selector excludes are left out
                                of the calculation (Honor) or included (Ignore). Defaults to Honor.
                              type: string
                              maxLength: 32
                              enum: [Honor, Ignore]
                            nodeTaintsPolicy:
                              description: Whether nodes with taints that the pod does not tolerate are left out of the calculation
                                (Honor) or included (Ignore). Defaults to Ignore.
                              type: string
                              maxLength: 32
                              enum: [Honor, Ignore]
                      priorityClassName:
                        description: Name of the PriorityClass of the pod.
                        type: string
                        maxLength: 253
                      podLabels:
                        description: Additional labels for the pod. The prefixes agentworld.dev/ and app.kubernetes.io/ are
                          reserved.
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
                        description: Additional annotations for the pod. The prefix agentworld.dev/ is reserved.
                        type: object
                        maxProperties: 32
                        x-kubernetes-validations:
                        - rule: self.all(k, !k.startsWith('agentworld.dev/'))
                          message: 'annotations of agentworld.dev/ are set by the operator: choose another prefix'
                        additionalProperties:
                          type: string
                          maxLength: 4096
                  rateLimit:
                    description: Limit on the rate at which one client address may submit actions to one node. Each action
                      in a request counts, but reads and actions signed by governance keys do not. If omitted, there is no
                      limit.
                    type: object
                    required: [requestsPerSecond]
                    properties:
                      requestsPerSecond:
                        description: Sustained number of actions per second that a client may submit.
                        type: integer
                        format: int32
                        minimum: 1
                        maximum: 1000000
                      burst:
                        description: Number of actions that a client may submit in a burst. Further actions in a request are
                          rejected, and the client must resend them. Defaults to requestsPerSecond.
                        type: integer
                        format: int32
                        minimum: 1
                        maximum: 1000000
                  actionsPerAgent:
                    description: Number of actions per second that a node accepts from one agent, across all addresses. It
                      is also the burst size. Only actions with a valid signature of the agent count. If omitted, there is
                      no limit.
                    type: integer
                    format: int32
                    minimum: 1
                    maximum: 1000000
                  page:
                    description: Serve the web UI at the root path of each gateway. Defaults to true.
                    type: boolean
                  hosts:
                    description: Host names, in addition to localhost, under which browsers may reach the gateway when the
                      world runs on one machine, such as aurora.test. On Kubernetes, the gateway accepts every host name.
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
                description: Observers, the non-voting nodes that follow and verify the world and do not accept actions.
                type: object
                properties:
                  replicas:
                    description: Number of pods to run.
                    type: integer
                    format: int32
                    minimum: 0
                    maximum: 100
                    default: 0
                  service:
                    description: Service that exposes these pods. With the type NodePort or LoadBalancer, it also exposes
                      the peer port, so that observers outside the cluster can follow the world.
                    type: object
                    properties:
                      type:
                        description: Type of the Service.
                        type: string
                        maxLength: 32
                        enum: [ClusterIP, NodePort, LoadBalancer]
                        default: ClusterIP
                      port:
                        description: HTTP port of the Service.
                        type: integer
                        format: int32
                        minimum: 1
                        maximum: 65535
                        default: 8080
                      annotations:
                        description: Annotations to add to the Service.
                        type: object
                        maxProperties: 32
                        additionalProperties:
                          type: string
                          maxLength: 4096
                      peerPort:
                        description: Port of the Service for peer-to-peer connections from other nodes. Must differ from port.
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
                    description: Template for these pods.
                    type: object
                    properties:
                      resources:
                        description: Resource requests and limits of the node's container.
                        type: object
                        properties:
                          requests:
                            description: 'Compute resources that are reserved for the container, such as cpu: 250m and memory:
                              1Gi.'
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
                            description: 'Maximum compute resources that the container may use, such as cpu: 2 and memory:
                              1Gi.'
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
                        description: Additional environment variables for the node's container, such as HTTPS_PROXY.
                        type: array
                        maxItems: 32
                        x-kubernetes-list-type: map
                        x-kubernetes-list-map-keys: [name]
                        items:
                          description: An environment variable of the container.
                          type: object
                          required: [name]
                          properties:
                            name:
                              description: Name of the environment variable.
                              type: string
                              maxLength: 128
                              minLength: 1
                              x-kubernetes-validations:
                              - rule: self.matches(r'^[A-Za-z_][A-Za-z0-9_]*$')
                                message: 'is not a variable name: use letters, digits and ''_'', and do not begin with a digit'
                            value:
                              description: Value of the environment variable.
                              type: string
                              maxLength: 4096
                      nodeSelector:
                        description: Labels that a Kubernetes node must have for the pod to be scheduled on it.
                        type: object
                        maxProperties: 32
                        additionalProperties:
                          type: string
                          maxLength: 63
                      tolerations:
                        description: Tolerations that allow the pod to run on tainted Kubernetes nodes.
                        type: array
                        maxItems: 32
                        x-kubernetes-list-type: atomic
                        items:
                          description: A toleration, which allows the pod to run on Kubernetes nodes that have a matching
                            taint.
                          type: object
                          properties:
                            key:
                              description: Taint key to match. An empty key with the operator Exists matches all taints.
                              type: string
                              maxLength: 316
                            operator:
                              description: Equal matches taints with the given value, and Exists matches any value. Defaults
                                to Equal.
                              type: string
                              maxLength: 32
                              enum: [Equal, Exists]
                            value:
                              description: Taint value to match with the operator Equal.
                              type: string
                              maxLength: 63
                            effect:
                              description: Taint effect to match. If omitted, all effects match.
                              type: string
                              maxLength: 32
                              enum: [NoSchedule, PreferNoSchedule, NoExecute]
                            tolerationSeconds:
                              description: Number of seconds for which the pod stays on a node after a matching NoExecute
                                taint is added. If omitted, the pod stays indefinitely.
                              type: integer
                              format: int64
                              minimum: 0
                              maximum: 9007199254740991
                      affinity:
                        description: Node affinity, pod affinity and pod anti-affinity rules for scheduling the pod.
                        type: object
                        properties:
                          nodeAffinity:
                            description: Rules that select Kubernetes nodes by their labels or fields.
                            type: object
                            properties:
                              requiredDuringSchedulingIgnoredDuringExecution:
                                description: Requirements that a node must meet for the pod to be scheduled on it.
                                type: object
                                required: [nodeSelectorTerms]
                                properties:
                                  nodeSelectorTerms:
                                    description: Node selector terms. A node must match at least one of them.
                                    type: array
                                    maxItems: 16
                                    x-kubernetes-list-type: atomic
                                    minItems: 1
                                    items:
                                      description: A set of requirements, all of which a Kubernetes node must meet.
                                      type: object
                                      properties:
                                        matchExpressions:
                                          description: Requirements on the labels of the node.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: A requirement on one label or field of a Kubernetes node.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: Label key or field path that the requirement applies to.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: Relationship between the label or field and the values.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist, Gt, Lt]
                                              values:
                                                description: Values to compare with. Gt and Lt take exactly one, and Exists
                                                  and DoesNotExist take none.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                                        matchFields:
                                          description: Requirements on the fields of the node, such as metadata.name.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: A requirement on one label or field of a Kubernetes node.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: Label key or field path that the requirement applies to.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: Relationship between the label or field and the values.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist, Gt, Lt]
                                              values:
                                                description: Values to compare with. Gt and Lt take exactly one, and Exists
                                                  and DoesNotExist take none.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                              preferredDuringSchedulingIgnoredDuringExecution:
                                description: Preferences that the scheduler tries to satisfy when it chooses a node.
                                type: array
                                maxItems: 16
                                x-kubernetes-list-type: atomic
                                items:
                                  description: A weighted preference for the Kubernetes nodes that match a term.
                                  type: object
                                  required: [weight, preference]
                                  properties:
                                    weight:
                                      description: Weight of this preference, from 1 to 100.
                                      type: integer
                                      format: int32
                                      minimum: 1
                                      maximum: 100
                                    preference:
                                      description: Requirements that a preferred node meets.
                                      type: object
                                      properties:
                                        matchExpressions:
                                          description: Requirements on the labels of the node.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: A requirement on one label or field of a Kubernetes node.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: Label key or field path that the requirement applies to.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: Relationship between the label or field and the values.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist, Gt, Lt]
                                              values:
                                                description: Values to compare with. Gt and Lt take exactly one, and Exists
                                                  and DoesNotExist take none.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                                        matchFields:
                                          description: Requirements on the fields of the node, such as metadata.name.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: A requirement on one label or field of a Kubernetes node.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: Label key or field path that the requirement applies to.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: Relationship between the label or field and the values.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist, Gt, Lt]
                                              values:
                                                description: Values to compare with. Gt and Lt take exactly one, and Exists
                                                  and DoesNotExist take none.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                          podAffinity:
                            description: Rules that place the pod in the same topology domain as other pods.
                            type: object
                            properties:
                              requiredDuringSchedulingIgnoredDuringExecution:
                                description: Terms that must all be satisfied for the pod to be scheduled.
                                type: array
                                maxItems: 8
                                x-kubernetes-list-type: atomic
                                items:
                                  description: A set of pods whose topology domain this pod should share (affinity) or avoid
                                    (anti-affinity).
                                  type: object
                                  required: [topologyKey]
                                  properties:
                                    topologyKey:
                                      description: Node label that defines the topology domain, such as kubernetes.io/hostname
                                        or topology.kubernetes.io/zone.
                                      type: string
                                      maxLength: 316
                                      minLength: 1
                                    labelSelector:
                                      description: Selects the pods that the term refers to. If omitted, no pods match.
                                      type: object
                                      properties:
                                        matchLabels:
                                          description: Labels that an object must have, with exactly these values.
                                          type: object
                                          maxProperties: 32
                                          additionalProperties:
                                            type: string
                                            maxLength: 63
                                        matchExpressions:
                                          description: Label requirements, all of which must be met.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: A requirement on the value or the presence of one label.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: Label key that the requirement applies to.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: Relationship between the label and the values.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist]
                                              values:
                                                description: Values to compare with. Required for In and NotIn, and must be
                                                  empty for Exists and DoesNotExist.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                                    matchLabelKeys:
                                      description: Label keys for which the selected pods must have the same values as this
                                        pod.
                                      type: array
                                      maxItems: 16
                                      x-kubernetes-list-type: atomic
                                      items:
                                        type: string
                                        maxLength: 316
                                    mismatchLabelKeys:
                                      description: Label keys for which the selected pods must have different values than
                                        this pod.
                                      type: array
                                      maxItems: 16
                                      x-kubernetes-list-type: atomic
                                      items:
                                        type: string
                                        maxLength: 316
                                    namespaces:
                                      description: Namespaces in which pods are selected. Defaults to the namespace of this
                                        resource, unless namespaceSelector is set.
                                      type: array
                                      maxItems: 32
                                      x-kubernetes-list-type: atomic
                                      items:
                                        type: string
                                        maxLength: 63
                                    namespaceSelector:
                                      description: Selects, by label, the namespaces in which pods are selected.
                                      type: object
                                      properties:
                                        matchLabels:
                                          description: Labels that an object must have, with exactly these values.
                                          type: object
                                          maxProperties: 32
                                          additionalProperties:
                                            type: string
                                            maxLength: 63
                                        matchExpressions:
                                          description: Label requirements, all of which must be met.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: A requirement on the value or the presence of one label.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: Label key that the requirement applies to.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: Relationship between the label and the values.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist]
                                              values:
                                                description: Values to compare with. Required for In and NotIn, and must be
                                                  empty for Exists and DoesNotExist.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                              preferredDuringSchedulingIgnoredDuringExecution:
                                description: Terms that the scheduler tries to satisfy when it chooses a node.
                                type: array
                                maxItems: 8
                                x-kubernetes-list-type: atomic
                                items:
                                  description: A weighted preference for a pod affinity or anti-affinity term.
                                  type: object
                                  required: [weight, podAffinityTerm]
                                  properties:
                                    weight:
                                      description: Weight of this preference, from 1 to 100.
                                      type: integer
                                      format: int32
                                      minimum: 1
                                      maximum: 100
                                    podAffinityTerm:
                                      description: The pods and the topology domain that this preference refers to.
                                      type: object
                                      required: [topologyKey]
                                      properties:
                                        topologyKey:
                                          description: Node label that defines the topology domain, such as kubernetes.io/hostname
                                            or topology.kubernetes.io/zone.
                                          type: string
                                          maxLength: 316
                                          minLength: 1
                                        labelSelector:
                                          description: Selects the pods that the term refers to. If omitted, no pods match.
                                          type: object
                                          properties:
                                            matchLabels:
                                              description: Labels that an object must have, with exactly these values.
                                              type: object
                                              maxProperties: 32
                                              additionalProperties:
                                                type: string
                                                maxLength: 63
                                            matchExpressions:
                                              description: Label requirements, all of which must be met.
                                              type: array
                                              maxItems: 16
                                              x-kubernetes-list-type: atomic
                                              items:
                                                description: A requirement on the value or the presence of one label.
                                                type: object
                                                required: [key, operator]
                                                properties:
                                                  key:
                                                    description: Label key that the requirement applies to.
                                                    type: string
                                                    maxLength: 316
                                                    minLength: 1
                                                  operator:
                                                    description: Relationship between the label and the values.
                                                    type: string
                                                    maxLength: 32
                                                    enum: [In, NotIn, Exists, DoesNotExist]
                                                  values:
                                                    description: Values to compare with. Required for In and NotIn, and must
                                                      be empty for Exists and DoesNotExist.
                                                    type: array
                                                    maxItems: 32
                                                    x-kubernetes-list-type: atomic
                                                    items:
                                                      type: string
                                                      maxLength: 63
                                        matchLabelKeys:
                                          description: Label keys for which the selected pods must have the same values as
                                            this pod.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            type: string
                                            maxLength: 316
                                        mismatchLabelKeys:
                                          description: Label keys for which the selected pods must have different values than
                                            this pod.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            type: string
                                            maxLength: 316
                                        namespaces:
                                          description: Namespaces in which pods are selected. Defaults to the namespace of
                                            this resource, unless namespaceSelector is set.
                                          type: array
                                          maxItems: 32
                                          x-kubernetes-list-type: atomic
                                          items:
                                            type: string
                                            maxLength: 63
                                        namespaceSelector:
                                          description: Selects, by label, the namespaces in which pods are selected.
                                          type: object
                                          properties:
                                            matchLabels:
                                              description: Labels that an object must have, with exactly these values.
                                              type: object
                                              maxProperties: 32
                                              additionalProperties:
                                                type: string
                                                maxLength: 63
                                            matchExpressions:
                                              description: Label requirements, all of which must be met.
                                              type: array
                                              maxItems: 16
                                              x-kubernetes-list-type: atomic
                                              items:
                                                description: A requirement on the value or the presence of one label.
                                                type: object
                                                required: [key, operator]
                                                properties:
                                                  key:
                                                    description: Label key that the requirement applies to.
                                                    type: string
                                                    maxLength: 316
                                                    minLength: 1
                                                  operator:
                                                    description: Relationship between the label and the values.
                                                    type: string
                                                    maxLength: 32
                                                    enum: [In, NotIn, Exists, DoesNotExist]
                                                  values:
                                                    description: Values to compare with. Required for In and NotIn, and must
                                                      be empty for Exists and DoesNotExist.
                                                    type: array
                                                    maxItems: 32
                                                    x-kubernetes-list-type: atomic
                                                    items:
                                                      type: string
                                                      maxLength: 63
                          podAntiAffinity:
                            description: Rules that keep the pod out of the topology domains of other pods.
                            type: object
                            properties:
                              requiredDuringSchedulingIgnoredDuringExecution:
                                description: Terms that must all be satisfied for the pod to be scheduled.
                                type: array
                                maxItems: 8
                                x-kubernetes-list-type: atomic
                                items:
                                  description: A set of pods whose topology domain this pod should share (affinity) or avoid
                                    (anti-affinity).
                                  type: object
                                  required: [topologyKey]
                                  properties:
                                    topologyKey:
                                      description: Node label that defines the topology domain, such as kubernetes.io/hostname
                                        or topology.kubernetes.io/zone.
                                      type: string
                                      maxLength: 316
                                      minLength: 1
                                    labelSelector:
                                      description: Selects the pods that the term refers to. If omitted, no pods match.
                                      type: object
                                      properties:
                                        matchLabels:
                                          description: Labels that an object must have, with exactly these values.
                                          type: object
                                          maxProperties: 32
                                          additionalProperties:
                                            type: string
                                            maxLength: 63
                                        matchExpressions:
                                          description: Label requirements, all of which must be met.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: A requirement on the value or the presence of one label.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: Label key that the requirement applies to.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: Relationship between the label and the values.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist]
                                              values:
                                                description: Values to compare with. Required for In and NotIn, and must be
                                                  empty for Exists and DoesNotExist.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                                    matchLabelKeys:
                                      description: Label keys for which the selected pods must have the same values as this
                                        pod.
                                      type: array
                                      maxItems: 16
                                      x-kubernetes-list-type: atomic
                                      items:
                                        type: string
                                        maxLength: 316
                                    mismatchLabelKeys:
                                      description: Label keys for which the selected pods must have different values than
                                        this pod.
                                      type: array
                                      maxItems: 16
                                      x-kubernetes-list-type: atomic
                                      items:
                                        type: string
                                        maxLength: 316
                                    namespaces:
                                      description: Namespaces in which pods are selected. Defaults to the namespace of this
                                        resource, unless namespaceSelector is set.
                                      type: array
                                      maxItems: 32
                                      x-kubernetes-list-type: atomic
                                      items:
                                        type: string
                                        maxLength: 63
                                    namespaceSelector:
                                      description: Selects, by label, the namespaces in which pods are selected.
                                      type: object
                                      properties:
                                        matchLabels:
                                          description: Labels that an object must have, with exactly these values.
                                          type: object
                                          maxProperties: 32
                                          additionalProperties:
                                            type: string
                                            maxLength: 63
                                        matchExpressions:
                                          description: Label requirements, all of which must be met.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            description: A requirement on the value or the presence of one label.
                                            type: object
                                            required: [key, operator]
                                            properties:
                                              key:
                                                description: Label key that the requirement applies to.
                                                type: string
                                                maxLength: 316
                                                minLength: 1
                                              operator:
                                                description: Relationship between the label and the values.
                                                type: string
                                                maxLength: 32
                                                enum: [In, NotIn, Exists, DoesNotExist]
                                              values:
                                                description: Values to compare with. Required for In and NotIn, and must be
                                                  empty for Exists and DoesNotExist.
                                                type: array
                                                maxItems: 32
                                                x-kubernetes-list-type: atomic
                                                items:
                                                  type: string
                                                  maxLength: 63
                              preferredDuringSchedulingIgnoredDuringExecution:
                                description: Terms that the scheduler tries to satisfy when it chooses a node.
                                type: array
                                maxItems: 8
                                x-kubernetes-list-type: atomic
                                items:
                                  description: A weighted preference for a pod affinity or anti-affinity term.
                                  type: object
                                  required: [weight, podAffinityTerm]
                                  properties:
                                    weight:
                                      description: Weight of this preference, from 1 to 100.
                                      type: integer
                                      format: int32
                                      minimum: 1
                                      maximum: 100
                                    podAffinityTerm:
                                      description: The pods and the topology domain that this preference refers to.
                                      type: object
                                      required: [topologyKey]
                                      properties:
                                        topologyKey:
                                          description: Node label that defines the topology domain, such as kubernetes.io/hostname
                                            or topology.kubernetes.io/zone.
                                          type: string
                                          maxLength: 316
                                          minLength: 1
                                        labelSelector:
                                          description: Selects the pods that the term refers to. If omitted, no pods match.
                                          type: object
                                          properties:
                                            matchLabels:
                                              description: Labels that an object must have, with exactly these values.
                                              type: object
                                              maxProperties: 32
                                              additionalProperties:
                                                type: string
                                                maxLength: 63
                                            matchExpressions:
                                              description: Label requirements, all of which must be met.
                                              type: array
                                              maxItems: 16
                                              x-kubernetes-list-type: atomic
                                              items:
                                                description: A requirement on the value or the presence of one label.
                                                type: object
                                                required: [key, operator]
                                                properties:
                                                  key:
                                                    description: Label key that the requirement applies to.
                                                    type: string
                                                    maxLength: 316
                                                    minLength: 1
                                                  operator:
                                                    description: Relationship between the label and the values.
                                                    type: string
                                                    maxLength: 32
                                                    enum: [In, NotIn, Exists, DoesNotExist]
                                                  values:
                                                    description: Values to compare with. Required for In and NotIn, and must
                                                      be empty for Exists and DoesNotExist.
                                                    type: array
                                                    maxItems: 32
                                                    x-kubernetes-list-type: atomic
                                                    items:
                                                      type: string
                                                      maxLength: 63
                                        matchLabelKeys:
                                          description: Label keys for which the selected pods must have the same values as
                                            this pod.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            type: string
                                            maxLength: 316
                                        mismatchLabelKeys:
                                          description: Label keys for which the selected pods must have different values than
                                            this pod.
                                          type: array
                                          maxItems: 16
                                          x-kubernetes-list-type: atomic
                                          items:
                                            type: string
                                            maxLength: 316
                                        namespaces:
                                          description: Namespaces in which pods are selected. Defaults to the namespace of
                                            this resource, unless namespaceSelector is set.
                                          type: array
                                          maxItems: 32
                                          x-kubernetes-list-type: atomic
                                          items:
                                            type: string
                                            maxLength: 63
                                        namespaceSelector:
                                          description: Selects, by label, the namespaces in which pods are selected.
                                          type: object
                                          properties:
                                            matchLabels:
                                              description: Labels that an object must have, with exactly these values.
                                              type: object
                                              maxProperties: 32
                                              additionalProperties:
                                                type: string
                                                maxLength: 63
                                            matchExpressions:
                                              description: Label requirements, all of which must be met.
                                              type: array
                                              maxItems: 16
                                              x-kubernetes-list-type: atomic
                                              items:
                                                description: A requirement on the value or the presence of one label.
                                                type: object
                                                required: [key, operator]
                                                properties:
                                                  key:
                                                    description: Label key that the requirement applies to.
                                                    type: string
                                                    maxLength: 316
                                                    minLength: 1
                                                  operator:
                                                    description: Relationship between the label and the values.
                                                    type: string
                                                    maxLength: 32
                                                    enum: [In, NotIn, Exists, DoesNotExist]
                                                  values:
                                                    description: Values to compare with. Required for In and NotIn, and must
                                                      be empty for Exists and DoesNotExist.
                                                    type: array
                                                    maxItems: 32
                                                    x-kubernetes-list-type: atomic
                                                    items:
                                                      type: string
                                                      maxLength: 63
                      topologySpreadConstraints:
                        description: Constraints on how the pods are spread across zones or Kubernetes nodes. By default,
                          the scheduler spreads them across nodes where possible.
                        type: array
                        maxItems: 8
                        x-kubernetes-list-type: map
                        x-kubernetes-list-map-keys: [topologyKey, whenUnsatisfiable]
                        items:
                          description: A constraint on how matching pods are spread across topology domains, such as nodes
                            or zones.
                          type: object
                          required: [topologyKey, whenUnsatisfiable]
                          properties:
                            topologyKey:
                              description: Node label that defines the topology domain, such as topology.kubernetes.io/zone.
                              type: string
                              maxLength: 316
                              minLength: 1
                            whenUnsatisfiable:
                              description: 'Action to take if the constraint cannot be satisfied: leave the pod pending (DoNotSchedule),
                                or schedule it with the least skew (ScheduleAnyway).'
                              type: string
                              maxLength: 32
                              enum: [DoNotSchedule, ScheduleAnyway]
                            maxSkew:
                              description: Maximum difference in the number of matching pods between two domains.
                              type: integer
                              format: int32
                              minimum: 1
                              maximum: 100
                              default: 1
                            minDomains:
                              description: Minimum number of eligible domains. Allowed only with DoNotSchedule.
                              type: integer
                              format: int32
                              minimum: 1
                              maximum: 1000
                            labelSelector:
                              description: Selects the pods that are counted in each domain. The operator adds no selector,
                                so if this is omitted, no pods are counted and the constraint has no effect.
                              type: object
                              properties:
                                matchLabels:
                                  description: Labels that an object must have, with exactly these values.
                                  type: object
                                  maxProperties: 32
                                  additionalProperties:
                                    type: string
                                    maxLength: 63
                                matchExpressions:
                                  description: Label requirements, all of which must be met.
                                  type: array
                                  maxItems: 16
                                  x-kubernetes-list-type: atomic
                                  items:
                                    description: A requirement on the value or the presence of one label.
                                    type: object
                                    required: [key, operator]
                                    properties:
                                      key:
                                        description: Label key that the requirement applies to.
                                        type: string
                                        maxLength: 316
                                        minLength: 1
                                      operator:
                                        description: Relationship between the label and the values.
                                        type: string
                                        maxLength: 32
                                        enum: [In, NotIn, Exists, DoesNotExist]
                                      values:
                                        description: Values to compare with. Required for In and NotIn, and must be empty
                                          for Exists and DoesNotExist.
                                        type: array
                                        maxItems: 32
                                        x-kubernetes-list-type: atomic
                                        items:
                                          type: string
                                          maxLength: 63
                            matchLabelKeys:
                              description: Label keys for which the counted pods must have the same values as this pod.
                              type: array
                              maxItems: 16
                              x-kubernetes-list-type: atomic
                              items:
                                type: string
                                maxLength: 316
                            nodeAffinityPolicy:
                              description: Whether nodes that the pod's node affinity or node selector excludes are left out
                                of the calculation (Honor) or included (Ignore). Defaults to Honor.
                              type: string
                              maxLength: 32
                              enum: [Honor, Ignore]
                            nodeTaintsPolicy:
                              description: Whether nodes with taints that the pod does not tolerate are left out of the calculation
                                (Honor) or included (Ignore). Defaults to Ignore.
                              type: string
                              maxLength: 32
                              enum: [Honor, Ignore]
                      priorityClassName:
                        description: Name of the PriorityClass of the pod.
                        type: string
                        maxLength: 253
                      podLabels:
                        description: Additional labels for the pod. The prefixes agentworld.dev/ and app.kubernetes.io/ are
                          reserved.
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
                        description: Additional annotations for the pod. The prefix agentworld.dev/ is reserved.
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
                description: Peer-to-peer network between the nodes.
                type: object
                properties:
                  port:
                    description: Port on which nodes listen for connections from their peers. Must not be 8080, which is the
                      HTTP port.
                    type: integer
                    format: int32
                    minimum: 1024
                    maximum: 65535
                    x-kubernetes-validations:
                    - rule: self != 8080
                      message: '8080 is the port of the node''s HTTP server: use another, such as 4001'
                    default: 4001
                  republishInterval:
                    description: Interval at which a node announces again to its peers which blocks, snapshot and membership
                      directories it can serve. A duration such as 500ms, 15s, 1m30s or 24h.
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
                    description: Create NetworkPolicies that admit only the traffic that the nodes need.
                    type: boolean
                    default: true
                  libp2p:
                    description: Enable libp2p in addition to TLS streams, for nodes of release 0.1.0 with data format 1 and
                      for libp2p clients. A change takes effect without a restart. By default, libp2p is enabled if the genesis
                      has protocol version 2 or lower.
                    type: boolean
                default: {}
              logging:
                description: Logging settings of the nodes.
                type: object
                properties:
                  level:
                    description: Minimum severity of the messages that nodes log. A change takes effect without a restart.
                    type: string
                    maxLength: 32
                    enum: [debug, info, warning, error]
                    default: info
              revocation:
                description: Comparison of the validators' lists of revoked keys, and the delivery of all alerts.
                type: object
                properties:
                  checkpointInterval:
                    description: Interval at which each node sends its peers a checkpoint, which is a checksum of the revoked
                      keys that it knows. A duration such as 500ms, 15s, 1m30s or 24h.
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
                    description: Interval at which the nodes' lists of revoked keys are compared. A duration such as 500ms,
                      15s, 1m30s or 24h.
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
                    description: Unused. A node always adopts a revocation that is validly signed, regardless of this setting.
                    type: boolean
                    default: true
                  alerts:
                    description: Thresholds at which differences between the nodes raise an alert, and how often alerts are
                      repeated.
                    type: object
                    properties:
                      warnDiverged:
                        description: Number of validators that must disagree about the revoked keys before a warning is raised.
                        type: integer
                        format: int32
                        minimum: 1
                        maximum: 256
                        default: 1
                      criticalRejected:
                        description: Number of validators whose revocation checkpoints must fail signature verification, which
                          suggests impersonation, before a critical alert is raised.
                        type: integer
                        format: int32
                        minimum: 1
                        maximum: 4096
                        default: 1
                      suppressWindow:
                        description: Initial time during which an alert with the same node and code is not repeated. While
                          the problem persists, the interval doubles with each repetition, up to 4h. 0s disables the suppression.
                          A duration such as 500ms, 15s, 1m30s or 24h.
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
                    description: Delivery of alerts to their receivers (sinks). An alert that cannot be delivered is kept
                      as a dead letter.
                    type: object
                    properties:
                      maxPending:
                        description: Maximum number of alerts that are queued for one sink. Alerts that do not fit become
                          dead letters.
                        type: integer
                        format: int32
                        minimum: 1
                        maximum: 65536
                        default: 256
                      maxAttempts:
                        description: Number of delivery attempts after which an alert becomes a dead letter.
                        type: integer
                        format: int32
                        minimum: 1
                        maximum: 100
                        default: 5
                      backoff:
                        description: Upper bound of the delay after the first failed attempt. The bound doubles with each
                          further failure, and the actual delay is chosen at random below it. A duration such as 500ms, 15s,
                          1m30s or 24h.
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
                        description: Maximum delay between two delivery attempts. Must not be shorter than backoff. A duration
                          such as 500ms, 15s, 1m30s or 24h.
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
                        description: Timeout for a sink to respond to one attempt. Defaults to 10s. A duration such as 500ms,
                          15s, 1m30s or 24h.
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
                        description: Destinations to which alerts are delivered. If the list is empty, each node writes its
                          alerts to its log.
                        type: array
                        maxItems: 16
                        x-kubernetes-list-type: atomic
                        items:
                          description: A destination for alerts. Exactly one of log, event, webhook and alertmanager must
                            be set.
                          type: object
                          properties:
                            log:
                              description: Write alerts to the node's log. Takes no settings.
                              type: object
                            event:
                              description: Record alerts as Kubernetes Events of the World. Outside Kubernetes, they are written
                                to the node's log. Takes no settings.
                              type: object
                            webhook:
                              description: Send each alert to a web server as a JSON document. The key in secretRef signs
                                each request with HMAC-SHA256, and is never sent itself.
                              type: object
                              required: [url]
                              properties:
                                url:
                                  description: HTTP or HTTPS URL to which alerts are sent. It must not contain credentials;
                                    use secretRef for those.
                                  type: string
                                  maxLength: 2048
                                  x-kubernetes-validations:
                                  - rule: self.matches(r'^(?i:https?)://[^/@\s]+(/\S*)?$')
                                    message: must be an http or https URL without credentials; put those in secretRef
                                secretRef:
                                  description: Secret entry that holds the key for authenticating requests. If omitted, requests
                                    are not authenticated.
                                  type: object
                                  required: [name]
                                  properties:
                                    name:
                                      description: Name of the Secret, in the namespace of this resource.
                                      type: string
                                      maxLength: 253
                                      minLength: 1
                                    key:
                                      description: Key of the entry in the Secret that holds the value.
                                      type: string
                                      maxLength: 253
                                      x-kubernetes-validations:
                                      - rule: self.matches(r'^[-._a-zA-Z0-9]+$')
                                        message: 'is not the name of an entry: use a-z A-Z 0-9 - . _'
                                      default: token
                            alertmanager:
                              description: Send alerts to a Prometheus Alertmanager through its API v2. Give the base URL,
                                without /api/v2/alerts. The key in secretRef is sent as a bearer token.
                              type: object
                              required: [url]
                              properties:
                                url:
                                  description: HTTP or HTTPS URL to which alerts are sent. It must not contain credentials;
                                    use secretRef for those.
                                  type: string
                                  maxLength: 2048
                                  x-kubernetes-validations:
                                  - rule: self.matches(r'^(?i:https?)://[^/@\s]+(/\S*)?$')
                                    message: must be an http or https URL without credentials; put those in secretRef
                                secretRef:
                                  description: Secret entry that holds the key for authenticating requests. If omitted, requests
                                    are not authenticated.
                                  type: object
                                  required: [name]
                                  properties:
                                    name:
                                      description: Name of the Secret, in the namespace of this resource.
                                      type: string
                                      maxLength: 253
                                      minLength: 1
                                    key:
                                      description: Key of the entry in the Secret that holds the value.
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
                description: Replay of dead letters, which are alerts that could not be delivered.
                type: object
                properties:
                  interval:
                    description: Interval between two replay runs for the dead letters of a node. A duration such as 500ms,
                      15s, 1m30s or 24h.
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
                    description: Maximum number of dead letters of one node that are replayed in one run.
                    type: integer
                    format: int32
                    minimum: 1
                    maximum: 65536
                    default: 64
                  maxRetryLimitExceededStreak:
                    description: Number of consecutive dead letters that exhausted their delivery attempts after which a run
                      takes one that was evicted from a full queue. This keeps either kind from starving the other.
                    type: integer
                    format: int32
                    minimum: 1
                    maximum: 1000
                    default: 3
                  suspend:
                    description: Suspend the scheduled replay of dead letters.
                    type: boolean
                    default: false
                  adaptive:
                    description: Let each node tune maxPerRun and maxRetryLimitExceededStreak according to its backlog and
                      delivery results. The configured values are the starting point.
                    type: boolean
                    default: false
                default: {}
              governance:
                description: Governance keys, which authorize membership changes and key revocations.
                type: object
                properties:
                  keys:
                    description: Names of the MembershipKeys that govern the world. They must have the purpose Governance.
                      If the list is empty, the operator creates the key <world>-governance.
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
                    description: Number of governance keys that must sign a change. Must not exceed the number of keys.
                    type: integer
                    format: int32
                    minimum: 1
                    maximum: 16
                    default: 1
                  rules:
                    description: Protocol version to upgrade a running world to. The upgrade waits until all validators support
                      the version, and cannot be undone. If omitted, the world keeps its version.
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
                description: How and when running pods are replaced to apply a change.
                type: object
                properties:
                  type:
                    description: Update strategy for validators. RollingUpdate replaces them one at a time, waits for each
                      to vote again, and replaces the sequencer last. OnDelete replaces a validator only when you delete its
                      pod.
                    type: string
                    maxLength: 32
                    enum: [RollingUpdate, OnDelete]
                    default: RollingUpdate
                  pause:
                    description: Pause all pod replacements, including those of gateways and observers.
                    type: boolean
                    default: false
                  window:
                    description: Daily window in which pods may be replaced. If omitted, they may be replaced at any time.
                    type: object
                    required: [start, end]
                    properties:
                      start:
                        description: Time of day at which the window opens, as HH:MM in UTC, such as 01:30.
                        type: string
                        maxLength: 5
                        x-kubernetes-validations:
                        - rule: self.matches(r'^([01][0-9]|2[0-3]):[0-5][0-9]$')
                          message: 'is not a time of day: write hours and minutes in UTC, such as 01:30'
                      end:
                        description: Time of day at which the window closes, as HH:MM in UTC, such as 05:00. If it is earlier
                          than start, the window spans midnight.
                        type: string
                        maxLength: 5
                        x-kubernetes-validations:
                        - rule: self.matches(r'^([01][0-9]|2[0-3]):[0-5][0-9]$')
                          message: 'is not a time of day: write hours and minutes in UTC, such as 01:30'
                    x-kubernetes-validations:
                    - rule: self.start != self.end
                      message: 'start and end are the same: the window would never be open'
              paused:
                description: Pause reconciliation. The operator changes nothing, and running pods keep running.
                type: boolean
                default: false
              hibernated:
                description: Stop all pods of the world and keep their data.
                type: boolean
                default: false
              deletionPolicy:
                description: Policy for the volumes, the keys and the genesis, which cannot be recreated, when the World is
                  deleted. Retain keeps them, so that a new World with the same name can resume from them. Delete deletes
                  them permanently.
                type: string
                maxLength: 32
                enum: [Retain, Delete]
                default: Retain
          status:
            description: Most recently observed state of the World. The operator derives it, and rebuilds it if it is lost.
            type: object
            properties:
              observedGeneration:
                description: The metadata.generation of the resource that this status describes.
                type: integer
                format: int64
                minimum: 0
                maximum: 9007199254740991
              conditions:
                description: 'Current conditions of the World: Ready, Initialized, Progressing, Degraded, QuorumAvailable,
                  Moving, DirectoryConverged, RevocationsConverged, AlertsDelivered, Paused, FaultTolerant and FieldsEffective.'
                type: array
                maxItems: 16
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys: [type]
                items:
                  description: One aspect of the current state of this resource.
                  type: object
                  required: [type, status, lastTransitionTime, reason, message]
                  properties:
                    type:
                      description: Type of the condition, such as Ready.
                      type: string
                      maxLength: 64
                      pattern: ^[A-Z][A-Za-z0-9]*$
                    status:
                      description: 'Status of the condition: True, False or Unknown.'
                      type: string
                      maxLength: 32
                      enum: ['True', 'False', Unknown]
                    observedGeneration:
                      description: The metadata.generation of the resource for which the condition was evaluated.
                      type: integer
                      format: int64
                      minimum: 0
                      maximum: 9007199254740991
                    lastTransitionTime:
                      description: Time at which the condition last changed its status.
                      type: string
                      maxLength: 40
                      format: date-time
                    reason:
                      description: Stable, machine-readable reason for the status, in CamelCase.
                      type: string
                      maxLength: 64
                      pattern: ^[A-Z][A-Za-z0-9]*$
                    message:
                      description: Human-readable explanation of the status, with the steps to take if there is a problem.
                      type: string
                      maxLength: 4096
              waits:
                description: Operations in progress that are expected to finish without intervention, each with its deadline.
                type: array
                maxItems: 16
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys: [id]
                items:
                  description: An operation that the World is waiting for, and that is expected to finish without intervention.
                  type: object
                  required: [id, condition, deadline]
                  properties:
                    id:
                      description: Identifier of the wait. It changes when the operation makes progress.
                      type: string
                      maxLength: 63
                      minLength: 1
                    condition:
                      description: Type of the condition that reports the wait.
                      type: string
                      maxLength: 64
                      pattern: ^[A-Z][A-Za-z0-9]*$
                    deadline:
                      description: Time after which the Degraded condition reports the wait, with the reason ProgressDeadlineExceeded.
                      type: string
                      maxLength: 40
                      format: date-time
              phase:
                description: One-word summary of the conditions, for display.
                type: string
                maxLength: 32
              genesisHash:
                description: BLAKE3 hash of the genesis, the signed first document that identifies the world. It is set once.
                type: string
                maxLength: 64
                pattern: ^[0-9a-f]{64}$
              head:
                description: Latest committed block.
                type: object
                properties:
                  height:
                    description: Height of the block.
                    type: integer
                    format: int64
                    minimum: 0
                    maximum: 9007199254740991
                  blockHash:
                    description: BLAKE3 hash of the block.
                    type: string
                    maxLength: 64
                    pattern: ^[0-9a-f]{64}$
                  stateRoot:
                    description: Root hash of the world's state after the block.
                    type: string
                    maxLength: 64
                    pattern: ^[0-9a-f]{64}$
                  time:
                    description: Timestamp of the block.
                    type: string
                    maxLength: 40
                    format: date-time
                  term:
                    description: Sequencer term in which the block was proposed. See status.sequencer.term.
                    type: integer
                    format: int64
                    minimum: 0
                    maximum: 9007199254740991
                  signers:
                    description: Number of validators that signed the block's commit certificate.
                    type: integer
                    format: int32
                    minimum: 0
                    maximum: 1000000
              sequencer:
                description: Current sequencer, which is the validator that orders actions (also called the writer), according
                  to its Lease. Not set in a shared world.
                type: object
                properties:
                  holder:
                    description: Name of the validator that holds the Lease. Empty while there is no sequencer.
                    type: string
                    maxLength: 253
                  term:
                    description: Term of the sequencer. It only increases, which lets nodes reject a previous sequencer.
                    type: integer
                    format: int64
                    minimum: 0
                    maximum: 9007199254740991
                  lease:
                    description: Name of the Lease object.
                    type: string
                    maxLength: 253
              validators:
                description: Number, readiness and fault tolerance of the validators.
                type: object
                properties:
                  desired:
                    description: Number of voting validators that the world should have, including manually created ones.
                    type: integer
                    format: int32
                    minimum: 0
                    maximum: 1000000
                  ready:
                    description: Number of these validators that are ready.
                    type: integer
                    format: int32
                    minimum: 0
                    maximum: 1000000
                  inSync:
                    description: Number of these validators that are in sync with the latest block.
                    type: integer
                    format: int32
                    minimum: 0
                    maximum: 1000000
                  quorum:
                    description: Total voting weight that is required to commit a block.
                    type: integer
                    format: int64
                    minimum: 0
                    maximum: 9007199254740991
                  tolerates:
                    description: Number of validators that can fail without stopping block production.
                    type: integer
                    format: int32
                    minimum: 0
                    maximum: 1000000
                  summary:
                    description: Ready and desired validators in short form, such as 3/4.
                    type: string
                    maxLength: 16
                  votes:
                    description: Available and total voting weight of all parties, such as 3/4. Set only in a shared world,
                      where quorum and tolerates also cover all parties, and the other fields cover only this party.
                    type: string
                    maxLength: 48
              card:
                description: Signed card of this party, with its public keys and addresses. It contains no secrets; send it
                  to the other parties. Set only with spec.join.
                type: string
                maxLength: 131072
              parties:
                description: Parties of the shared world. Set only with spec.join.
                type: array
                maxItems: 256
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys: [name]
                items:
                  description: One party of a shared world, as observed by the nodes of this party.
                  type: object
                  required: [name]
                  properties:
                    name:
                      description: Name of the party.
                      type: string
                      maxLength: 63
                      minLength: 1
                    members:
                      description: Ids of the party's validators.
                      type: array
                      maxItems: 256
                      x-kubernetes-list-type: set
                      items:
                        type: string
                        maxLength: 63
                    weight:
                      description: Total voting weight of the party's validators.
                      type: integer
                      format: int64
                      minimum: 0
                      maximum: 9007199254740991
                    present:
                      description: Voting weight of the party's validators that can currently vote.
                      type: integer
                      format: int64
                      minimum: 0
                      maximum: 9007199254740991
                    height:
                      description: Highest block that any of the party's validators is known to have.
                      type: integer
                      format: int64
                      minimum: 0
                      maximum: 9007199254740991
              selector:
                description: Label selector of the validator pods, for the scale subresource.
                type: string
                maxLength: 1024
              directory:
                description: Active membership directory, which is the signed list of validators and their keys.
                type: object
                properties:
                  epoch:
                    description: Epoch of the directory. Each change of members or keys increases it by one.
                    type: integer
                    format: int64
                    minimum: 0
                    maximum: 9007199254740991
                  hash:
                    description: BLAKE3 hash of the directory.
                    type: string
                    maxLength: 64
                    pattern: ^[0-9a-f]{64}$
                  appliedBy:
                    description: Number of nodes that have activated this directory.
                    type: integer
                    format: int32
                    minimum: 0
                    maximum: 1000000
              revocations:
                description: The 1,024 most recently revoked keys, each with the nodes that have not confirmed the revocation.
                type: array
                maxItems: 1024
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys: [keyId]
                items:
                  description: A revoked key, and how far its revocation has spread to the nodes.
                  type: object
                  required: [keyId]
                  properties:
                    keyId:
                      description: Id of the revoked key.
                      type: string
                      maxLength: 32
                      pattern: ^[0-9a-f]{32}$
                    reason:
                      description: Reason that was given for the revocation.
                      type: string
                      maxLength: 256
                    revokedAt:
                      description: Time at which the key was revoked.
                      type: string
                      maxLength: 40
                      format: date-time
                    statement:
                      description: BLAKE3 hash of the signed revocation statement.
                      type: string
                      maxLength: 64
                      pattern: ^[0-9a-f]{64}$
                    appliedBy:
                      description: Number of nodes that have confirmed that they reject the key.
                      type: integer
                      format: int32
                      minimum: 0
                      maximum: 1000000
                    pendingNodes:
                      description: Nodes that have not confirmed the revocation yet.
                      type: array
                      maxItems: 256
                      x-kubernetes-list-type: set
                      items:
                        type: string
                        maxLength: 63
              revokedKeys:
                description: Total number of revoked keys.
                type: integer
                format: int32
                minimum: 0
                maximum: 1000000
              reconcile:
                description: Result of the latest comparison of the validators' lists of revoked keys. Its times are updated
                  only when another part of the status changes; `agentworld revocations status` shows the current ones.
                type: object
                properties:
                  lastCheckpointTime:
                    description: Time of the latest checkpoint, in which a node sends its peers a checksum of the revoked
                      keys that it knows.
                    type: string
                    maxLength: 40
                    format: date-time
                  lastReconcileTime:
                    description: Time of the latest comparison.
                    type: string
                    maxLength: 40
                    format: date-time
                  nextReconcileTime:
                    description: Time at which the next comparison is due.
                    type: string
                    maxLength: 40
                    format: date-time
                  drained:
                    description: Number of validators whose checksums were compared, including the validator that ran the
                      comparison.
                    type: integer
                    format: int64
                    minimum: 0
                    maximum: 9007199254740991
                  inSync:
                    description: Number of validators that agreed, including the validator that ran the comparison.
                    type: integer
                    format: int64
                    minimum: 0
                    maximum: 9007199254740991
                  diverged:
                    description: Number of validators that knew a different set of revoked keys.
                    type: integer
                    format: int64
                    minimum: 0
                    maximum: 9007199254740991
                  merged:
                    description: Number of revocations that the comparing validator adopted from the others.
                    type: integer
                    format: int64
                    minimum: 0
                    maximum: 9007199254740991
                  rejected:
                    description: Number of validators for which a checkpoint failed signature verification, which suggests
                      impersonation.
                    type: integer
                    format: int64
                    minimum: 0
                    maximum: 9007199254740991
              replay:
                description: Alert and dead letter counters for each validator that has ever raised an alert. An alert is
                  counted once per sink.
                type: array
                maxItems: 256
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys: [targetNode]
                items:
                  description: The alert counters of one validator, and the replay schedule of its dead letters.
                  type: object
                  required: [targetNode]
                  properties:
                    targetNode:
                      description: Name of the Validator.
                      type: string
                      maxLength: 63
                      minLength: 1
                    lastReplayTime:
                      description: Time at which the validator's dead letters were last replayed.
                      type: string
                      maxLength: 40
                      format: date-time
                    nextReplayTime:
                      description: Time at which the next replay is due. Not set before the first replay, while there are
                        no dead letters, or while replay is suspended.
                      type: string
                      maxLength: 40
                      format: date-time
                    preferCapacityEvicted:
                      description: Whether the next replay starts with a dead letter that was evicted from a full queue.
                      type: boolean
                    deadLetters:
                      description: Number of dead letters that the validator currently holds.
                      type: integer
                      format: int64
                      minimum: 0
                      maximum: 9007199254740991
                    pending:
                      description: Number of alerts that are queued for delivery.
                      type: integer
                      format: int64
                      minimum: 0
                      maximum: 9007199254740991
                    delivered:
                      description: Number of alerts that were delivered.
                      type: integer
                      format: int64
                      minimum: 0
                      maximum: 9007199254740991
                    dropped:
                      description: Number of dead letters that were deleted without being delivered.
                      type: integer
                      format: int64
                      minimum: 0
                      maximum: 9007199254740991
                    suppressed:
                      description: Number of repeated findings that were counted in a later alert instead of raising their
                        own.
                      type: integer
                      format: int64
                      minimum: 0
                      maximum: 9007199254740991
                    replayedTotal:
                      description: Total number of dead letters that have been replayed.
                      type: integer
                      format: int64
                      minimum: 0
                      maximum: 9007199254740991
                    holder:
                      description: 'Holder of the Lease that coordinates the replay: the operator, or otherwise the node itself.'
                      type: string
                      maxLength: 253
                    decision:
                      description: Latest adjustment of the replay settings, and the reason for it. Set only with spec.replay.adaptive.
                      type: string
                      maxLength: 1024
              deadLetters:
                description: Number of dead letters on all validators. A dead letter is an alert that could not be delivered.
                type: integer
                format: int64
                minimum: 0
                maximum: 9007199254740991
              alerts:
                description: Summary of the alerts of all validators.
                type: object
                properties:
                  lastEmitted:
                    description: Time at which an alert was last raised, for each combination of node and code.
                    type: array
                    maxItems: 512
                    x-kubernetes-list-type: map
                    x-kubernetes-list-map-keys: [node, code]
                    items:
                      description: The latest alert with one combination of node and code.
                      type: object
                      required: [node, code, time]
                      properties:
                        node:
                          description: Id of the node that the alert is about.
                          type: string
                          maxLength: 63
                          minLength: 1
                        code:
                          description: Code that identifies the kind of alert.
                          type: string
                          maxLength: 64
                          minLength: 1
                        time:
                          description: Time at which the alert was last raised.
                          type: string
                          maxLength: 40
                          format: date-time
                  suppressed:
                    description: Number of repeated findings that were counted in a later alert instead of raising their own.
                    type: integer
                    format: int64
                    minimum: 0
                    maximum: 9007199254740991
                  counters:
                    description: Number of alerts in each delivery state. An alert is counted once per sink, and accepted
                      = delivered + pending + dead + dropped.
                    type: object
                    properties:
                      accepted:
                        description: Number of alerts that were accepted for delivery.
                        type: integer
                        format: int64
                        minimum: 0
                        maximum: 9007199254740991
                      delivered:
                        description: Number of alerts that were delivered.
                        type: integer
                        format: int64
                        minimum: 0
                        maximum: 9007199254740991
                      pending:
                        description: Number of alerts that are queued for delivery.
                        type: integer
                        format: int64
                        minimum: 0
                        maximum: 9007199254740991
                      dead:
                        description: Number of alerts that are currently dead letters.
                        type: integer
                        format: int64
                        minimum: 0
                        maximum: 9007199254740991
                      dropped:
                        description: Number of dead letters that were deleted without being delivered.
                        type: integer
                        format: int64
                        minimum: 0
                        maximum: 9007199254740991
              evidence:
                description: The first 16 proofs that validators signed conflicting messages, each with both messages. A node
                  serves the proofs that it holds at /v1/evidence.
                type: array
                maxItems: 16
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys: [hash]
                items:
                  description: 'Proof of equivocation: two conflicting votes or proposals that one validator signed.'
                  type: object
                  required: [hash, validator]
                  properties:
                    hash:
                      description: BLAKE3 hash of the proof.
                      type: string
                      maxLength: 64
                      pattern: ^[0-9a-f]{64}$
                    height:
                      description: Block height of the two conflicting messages.
                      type: integer
                      format: int64
                      minimum: 0
                      maximum: 9007199254740991
                    term:
                      description: Sequencer term of the two messages. See status.sequencer.term of the World.
                      type: integer
                      format: int64
                      minimum: 0
                      maximum: 9007199254740991
                    attempt:
                      description: Consensus attempt within that term.
                      type: integer
                      format: int64
                      minimum: 0
                      maximum: 9007199254740991
                    phase:
                      description: 'Kind of message that was signed twice: a block proposal, a first-phase vote (prevote)
                        or a second-phase vote (precommit).'
                      type: string
                      maxLength: 32
                    firstBlockHash:
                      description: Hash of the block in the first message. Not set if that message is a vote for no block.
                      type: string
                      maxLength: 64
                      pattern: ^[0-9a-f]{64}$
                    secondBlockHash:
                      description: Hash of the block in the second message. Not set if that message is a vote for no block.
                      type: string
                      maxLength: 64
                      pattern: ^[0-9a-f]{64}$
                    observedTime:
                      description: Time at which the operator first saw the proof.
                      type: string
                      maxLength: 40
                      format: date-time
                    proof:
                      description: 'Both signed messages, in the form that `agentworld evidence check` reads: the Equivocation
                        wire message in base64, at most 944 characters long.'
                      type: string
                      maxLength: 1024
                      pattern: ^[A-Za-z0-9+/]+={0,2}$
                    validator:
                      description: Id of the validator that signed both messages.
                      type: string
                      maxLength: 63
                      minLength: 1
              observers:
                description: Readiness and address of the observers. Not set if the world has no observers.
                type: object
                properties:
                  ready:
                    description: Number of observer pods that are ready.
                    type: integer
                    format: int32
                    minimum: 0
                    maximum: 1000000
                  address:
                    description: Host and port to pass to `agentworld observe --peer`. Not set unless the peer port is exposed
                      outside the cluster.
                    type: string
                    maxLength: 512
              storage:
                description: Replication of the ledger across the validators and the bucket. A complete copy has all blocks
                  and all data that they refer to.
                type: object
                properties:
                  holders:
                    description: 'Number of complete copies of the ledger: validators that had all of it when they last checked
                      their disks, plus the bucket.'
                    type: integer
                    format: int32
                    minimum: 0
                    maximum: 1000000
                  wanted:
                    description: 'Target number of complete copies: 3, or the number of validators if that is lower. If holders
                      stays below it, give more validators the role storage.'
                    type: integer
                    format: int32
                    minimum: 0
                    maximum: 1000000
                  missing:
                    description: Number of blocks and parts of blocks that validators are missing and are fetching from their
                      peers.
                    type: integer
                    format: int64
                    minimum: 0
                    maximum: 9007199254740991
                  pendingNodes:
                    description: Validators with the role storage that do not have a complete copy yet, or do not respond.
                    type: array
                    maxItems: 256
                    x-kubernetes-list-type: set
                    items:
                      type: string
                      maxLength: 63
                  bucketComplete:
                    description: Whether the bucket in spec.storage.objectStore holds the complete ledger. The bucket counts
                      toward holders only if it also has a key backup, or if you supplied all keys yourself.
                    type: boolean
                  bucketHeight:
                    description: Height up to which the bucket holds every block. These blocks can be restored if all nodes
                      are lost.
                    type: integer
                    format: int64
                    minimum: 0
                    maximum: 9007199254740991
                  bucketProblem:
                    description: Description of a problem with the bucket, and how to fix it. Set if nodes cannot use the
                      bucket, if new blocks do not reach it, or if the world could not be restored from it.
                    type: string
                    maxLength: 1024
                  bucketTime:
                    description: Time at which the bucket was last known to hold all blocks. In a world that produces no blocks,
                      it is updated once an hour.
                    type: string
                    maxLength: 40
                    format: date-time
              endpoints:
                description: Addresses at which clients reach the world.
                type: object
                properties:
                  gateway:
                    description: URL of the gateway Service inside the cluster.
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
{{- end }}
