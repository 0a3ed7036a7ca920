{{- /* Made from node/agentworld_core/manifests by hack/generate-resources; edit those. */}}
{{- if .Values.crds.enabled }}
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: validators.agentworld.dev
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
    kind: Validator
    listKind: ValidatorList
    plural: validators
    singular: validator
    shortNames: [awv]
    categories: [agentworld]
  versions:
  - name: v1alpha1
    served: true
    storage: true
    subresources:
      status: {}
    additionalPrinterColumns:
    - name: World
      type: string
      jsonPath: .spec.world
      description: The World that it belongs to.
    - name: Ready
      type: string
      jsonPath: .status.conditions[?(@.type=="Ready")].status
      description: Whether it does what it is for.
    - name: Phase
      type: string
      jsonPath: .status.phase
      description: Where it is in its life.
    - name: Height
      type: integer
      jsonPath: .status.head.height
      description: Height of the head that it has.
      format: int64
    - name: Lag
      type: integer
      jsonPath: .status.lag
      description: Blocks that it is behind.
      format: int64
    - name: Age
      type: date
      jsonPath: .metadata.creationTimestamp
      description: Time since it was created.
    - name: Weight
      type: integer
      jsonPath: .spec.weight
      description: Weight of its vote.
      format: int64
      priority: 1
    - name: Epoch
      type: integer
      jsonPath: .status.directoryEpoch
      description: Epoch of the directory that it applies.
      format: int64
      priority: 1
    - name: Pod
      type: string
      jsonPath: .status.pod
      description: Its pod.
      priority: 1
    - name: Peer ID
      type: string
      jsonPath: .status.peerId
      description: Its network identity.
      priority: 1
    schema:
      openAPIV3Schema:
        description: 'A Validator is one voting member of a World: its pod, its volume, its identity and its weight.'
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
            description: What the validator should be.
            type: object
            required: [world]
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
                        message: 'is not a quantity: use a number with an optional unit, such as 500m for CPU or 1Gi for memory'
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
                        message: 'is not a quantity: use a number with an optional unit, such as 500m for CPU or 1Gi for memory'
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
                                        description: Values to compare with; one for Gt and Lt, none for Exists and DoesNotExist.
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
                                        description: Values to compare with; one for Gt and Lt, none for Exists and DoesNotExist.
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
                                        description: Values to compare with; one for Gt and Lt, none for Exists and DoesNotExist.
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
                                        description: Values to compare with; one for Gt and Lt, none for Exists and DoesNotExist.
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
                  message: 'labels of agentworld.dev/ and app.kubernetes.io/ are set by the operator: choose another prefix'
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
                    description: Size of the volume. It may grow where the storage class can, and never shrinks; what was
                      refused can be taken back.
                    type: string
                    maxLength: 24
                    x-kubernetes-validations:
                    - rule: self.matches(r'^[1-9][0-9]{0,14}(\.[0-9]{1,3})?(k|M|G|T|P|Ki|Mi|Gi|Ti|Pi)?$')
                      message: 'is not a size: use a number with a unit, such as 10Gi or 500M'
                    default: 10Gi
                  maxSize:
                    description: Size up to which the operator enlarges the volume by itself, by half each time that it is
                      four fifths full. The storage class has to allow expansion. Never when absent.
                    type: string
                    maxLength: 24
                    x-kubernetes-validations:
                    - rule: self.matches(r'^[1-9][0-9]{0,14}(\.[0-9]{1,3})?(k|M|G|T|P|Ki|Mi|Gi|Ti|Pi)?$')
                      message: 'is not a size: use a number with a unit, such as 10Gi or 500M'
                  storageClassName:
                    description: Storage class of the volume; the default class of the cluster when absent. Fixed once the
                      volume is there.
                    type: string
                    maxLength: 253
                    minLength: 1
                  labels:
                    description: More labels for the volume, for backup, cost and the like.
                    type: object
                    maxProperties: 32
                    x-kubernetes-validations:
                    - rule: self.all(k, !k.startsWith('agentworld.dev/') && !k.startsWith('app.kubernetes.io/'))
                      message: 'labels of agentworld.dev/ and app.kubernetes.io/ are set by the operator: choose another prefix'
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
              world:
                description: Name of the World in this namespace. Immutable.
                type: string
                maxLength: 63
                x-kubernetes-validations:
                - rule: self.matches(r'^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$')
                  message: 'is not an id: use 1 to 63 lower-case letters, digits or ''-'', and begin and end with a letter
                    or digit'
                - rule: self == oldSelf
                  message: 'a Validator cannot move to another World: make a new one there'
              validatorId:
                description: Id among the members and in every vote; the name of this resource when absent. Immutable.
                type: string
                maxLength: 63
                x-kubernetes-validations:
                - rule: self.matches(r'^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$')
                  message: 'is not an id: use 1 to 63 lower-case letters, digits or ''-'', and begin and end with a letter
                    or digit'
              weight:
                description: Weight of its vote.
                type: integer
                format: int32
                minimum: 1
                maximum: 1000000
                default: 1
              roles:
                description: What the node does. With validator it executes blocks and votes. With executor it executes them,
                  and without validator it does not vote. With storage it keeps all blocks, without it only those behind its
                  oldest retained snapshot. With storage alone it executes nothing. With gateway it takes actions without
                  a vote too. All others have no effect. Every validator may be the writer.
                type: array
                maxItems: 8
                x-kubernetes-list-type: set
                items:
                  type: string
                  maxLength: 32
                  enum: [validator, storage, executor, sequencer, gateway, observer, membership, delivery]
                x-kubernetes-validations:
                - rule: self.exists(r, r == 'validator' || r == 'executor' || r == 'storage')
                  message: a Validator has the role validator, executor or storage; observers and gateways are set in the
                    World
                - rule: self.exists(r, r == 'validator') == oldSelf.exists(r, r == 'validator')
                  message: 'the role validator can neither be given nor taken: make another Validator instead'
                default: [validator, storage]
              identity:
                description: Identity of the node on the network; one is made when absent.
                type: object
                properties:
                  secretRef:
                    description: Secret with your own Ed25519 key of the network identity (PKCS#8 PEM).
                    type: object
                    required: [name]
                    properties:
                      name:
                        description: Name of the Secret, in the namespace of this resource.
                        type: string
                        maxLength: 253
                        minLength: 1
                      key:
                        description: Key of the PEM in the Secret.
                        type: string
                        maxLength: 253
                        x-kubernetes-validations:
                        - rule: self.matches(r'^[-._a-zA-Z0-9]+$')
                          message: 'is not the name of an entry: use a-z A-Z 0-9 - . _'
                        default: identity.pem
              suspend:
                description: Stop the pod and keep the data; it stays a member.
                type: boolean
                default: false
              drain:
                description: 'Leave the world: the others go on without it, then the pod stops.'
                type: boolean
                default: false
          status:
            description: What the validator is; derived, and made again when lost.
            type: object
            properties:
              observedGeneration:
                description: Generation of the spec that this status speaks of.
                type: integer
                format: int64
                minimum: 0
                maximum: 9007199254740991
              conditions:
                description: 'What is true of this resource right now: Ready, InSync, Member, KeyReady and Degraded.'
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
              phase:
                description: Where it is in its life.
                type: string
                maxLength: 32
                enum: [Pending, Starting, Syncing, Voting, Serving, Lagging, Draining, Suspended, Failed]
              peerId:
                description: Network identity (libp2p peer id).
                type: string
                maxLength: 128
              publicKey:
                description: Public key with which it signs, 64 hex digits.
                type: string
                maxLength: 128
              pod:
                description: Name of its pod.
                type: string
                maxLength: 253
              lease:
                description: Not used.
                type: string
                maxLength: 253
              head:
                description: The newest block that it has.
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
              lag:
                description: Blocks that it is behind the world.
                type: integer
                format: int64
                minimum: 0
                maximum: 9007199254740991
              directoryEpoch:
                description: Number of the list of members (directory) that it applies.
                type: integer
                format: int64
                minimum: 0
                maximum: 9007199254740991
              revokedSetHash:
                description: Checksum of the revoked keys that it knows.
                type: string
                maxLength: 64
                pattern: ^[0-9a-f]{64}$
              lastSeenTime:
                description: When it was last heard of.
                type: string
                maxLength: 40
                format: date-time
              evidence:
                description: Proofs that it signed twice, the first 16 that were found, each with both signed messages. A
                  node shows those that it holds at /v1/evidence.
                type: array
                maxItems: 16
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys: [hash]
                items:
                  description: One proof.
                  type: object
                  required: [hash]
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
        x-kubernetes-validations:
        - rule: self.metadata.name.matches('^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$')
          message: the name of a Validator is 1 to 63 lower-case letters, digits or '-', and begins and ends with a letter
            or digit
        - rule: (has(self.spec.storage.size) && (self.spec.storage.size == '' || !self.spec.storage.size.matches(r'^[1-9][0-9]{0,14}(\.[0-9]{1,3})?(k|M|G|T|P|Ki|Mi|Gi|Ti|Pi)?$')))
            || ((has(oldSelf.status) && has(oldSelf.status.conditions) && oldSelf.status.conditions.exists(c, c.type == 'Degraded'
            && c.status == 'True')) || quantity(self.spec.storage.size).compareTo(quantity(oldSelf.spec.storage.size)) >=
            0)
          message: 'a volume cannot shrink: keep the size or make it larger'
          fieldPath: .spec.storage.size
        - rule: '(has(oldSelf.status) && has(oldSelf.status.conditions) && oldSelf.status.conditions.exists(c, c.type == ''Degraded''
            && c.status == ''True'')) || (has(self.spec.storage.storageClassName) ? self.spec.storage.storageClassName : '''')
            == (has(oldSelf.spec.storage.storageClassName) ? oldSelf.spec.storage.storageClassName : '''')'
          message: 'the storage class of a volume cannot be changed: make another Validator instead'
          fieldPath: .spec.storage.storageClassName
        - rule: '(has(self.spec.validatorId) ? self.spec.validatorId : self.metadata.name) == (has(oldSelf.spec.validatorId)
            ? oldSelf.spec.validatorId : oldSelf.metadata.name)'
          message: 'validatorId cannot be changed: votes are signed with it; make another Validator instead'
          fieldPath: .spec.validatorId
{{- end }}
