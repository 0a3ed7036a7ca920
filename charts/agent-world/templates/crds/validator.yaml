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
        description: Validator is a node of a World that, by default, executes blocks, votes on them and stores them. It defines
          the node's pod, volume, network identity and voting weight.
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
            description: Desired state of the Validator.
            type: object
            required: [world]
            properties:
              resources:
                description: Resource requests and limits of the validator's container.
                type: object
                properties:
                  requests:
                    description: 'Compute resources that are reserved for the container, such as cpu: 250m and memory: 1Gi.'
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
                    description: 'Maximum compute resources that the container may use, such as cpu: 2 and memory: 1Gi.'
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
                  description: A toleration, which allows the pod to run on Kubernetes nodes that have a matching taint.
                  type: object
                  properties:
                    key:
                      description: Taint key to match. An empty key with the operator Exists matches all taints.
                      type: string
                      maxLength: 316
                    operator:
                      description: Equal matches taints with the given value, and Exists matches any value. Defaults to Equal.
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
                      description: Number of seconds for which the pod stays on a node after a matching NoExecute taint is
                        added. If omitted, the pod stays indefinitely.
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
                                        description: Values to compare with. Gt and Lt take exactly one, and Exists and DoesNotExist
                                          take none.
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
                                        description: Values to compare with. Gt and Lt take exactly one, and Exists and DoesNotExist
                                          take none.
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
                                        description: Values to compare with. Gt and Lt take exactly one, and Exists and DoesNotExist
                                          take none.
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
                                        description: Values to compare with. Gt and Lt take exactly one, and Exists and DoesNotExist
                                          take none.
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
                          description: A set of pods whose topology domain this pod should share (affinity) or avoid (anti-affinity).
                          type: object
                          required: [topologyKey]
                          properties:
                            topologyKey:
                              description: Node label that defines the topology domain, such as kubernetes.io/hostname or
                                topology.kubernetes.io/zone.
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
                                        description: Values to compare with. Required for In and NotIn, and must be empty
                                          for Exists and DoesNotExist.
                                        type: array
                                        maxItems: 32
                                        x-kubernetes-list-type: atomic
                                        items:
                                          type: string
                                          maxLength: 63
                            matchLabelKeys:
                              description: Label keys for which the selected pods must have the same values as this pod.
                              type: array
                              maxItems: 16
                              x-kubernetes-list-type: atomic
                              items:
                                type: string
                                maxLength: 316
                            mismatchLabelKeys:
                              description: Label keys for which the selected pods must have different values than this pod.
                              type: array
                              maxItems: 16
                              x-kubernetes-list-type: atomic
                              items:
                                type: string
                                maxLength: 316
                            namespaces:
                              description: Namespaces in which pods are selected. Defaults to the namespace of this resource,
                                unless namespaceSelector is set.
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
                                        description: Values to compare with. Required for In and NotIn, and must be empty
                                          for Exists and DoesNotExist.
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
                                            description: Values to compare with. Required for In and NotIn, and must be empty
                                              for Exists and DoesNotExist.
                                            type: array
                                            maxItems: 32
                                            x-kubernetes-list-type: atomic
                                            items:
                                              type: string
                                              maxLength: 63
                                matchLabelKeys:
                                  description: Label keys for which the selected pods must have the same values as this pod.
                                  type: array
                                  maxItems: 16
                                  x-kubernetes-list-type: atomic
                                  items:
                                    type: string
                                    maxLength: 316
                                mismatchLabelKeys:
                                  description: Label keys for which the selected pods must have different values than this
                                    pod.
                                  type: array
                                  maxItems: 16
                                  x-kubernetes-list-type: atomic
                                  items:
                                    type: string
                                    maxLength: 316
                                namespaces:
                                  description: Namespaces in which pods are selected. Defaults to the namespace of this resource,
                                    unless namespaceSelector is set.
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
                                            description: Values to compare with. Required for In and NotIn, and must be empty
                                              for Exists and DoesNotExist.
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
                          description: A set of pods whose topology domain this pod should share (affinity) or avoid (anti-affinity).
                          type: object
                          required: [topologyKey]
                          properties:
                            topologyKey:
                              description: Node label that defines the topology domain, such as kubernetes.io/hostname or
                                topology.kubernetes.io/zone.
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
                                        description: Values to compare with. Required for In and NotIn, and must be empty
                                          for Exists and DoesNotExist.
                                        type: array
                                        maxItems: 32
                                        x-kubernetes-list-type: atomic
                                        items:
                                          type: string
                                          maxLength: 63
                            matchLabelKeys:
                              description: Label keys for which the selected pods must have the same values as this pod.
                              type: array
                              maxItems: 16
                              x-kubernetes-list-type: atomic
                              items:
                                type: string
                                maxLength: 316
                            mismatchLabelKeys:
                              description: Label keys for which the selected pods must have different values than this pod.
                              type: array
                              maxItems: 16
                              x-kubernetes-list-type: atomic
                              items:
                                type: string
                                maxLength: 316
                            namespaces:
                              description: Namespaces in which pods are selected. Defaults to the namespace of this resource,
                                unless namespaceSelector is set.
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
                                        description: Values to compare with. Required for In and NotIn, and must be empty
                                          for Exists and DoesNotExist.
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
                                            description: Values to compare with. Required for In and NotIn, and must be empty
                                              for Exists and DoesNotExist.
                                            type: array
                                            maxItems: 32
                                            x-kubernetes-list-type: atomic
                                            items:
                                              type: string
                                              maxLength: 63
                                matchLabelKeys:
                                  description: Label keys for which the selected pods must have the same values as this pod.
                                  type: array
                                  maxItems: 16
                                  x-kubernetes-list-type: atomic
                                  items:
                                    type: string
                                    maxLength: 316
                                mismatchLabelKeys:
                                  description: Label keys for which the selected pods must have different values than this
                                    pod.
                                  type: array
                                  maxItems: 16
                                  x-kubernetes-list-type: atomic
                                  items:
                                    type: string
                                    maxLength: 316
                                namespaces:
                                  description: Namespaces in which pods are selected. Defaults to the namespace of this resource,
                                    unless namespaceSelector is set.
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
                                            description: Values to compare with. Required for In and NotIn, and must be empty
                                              for Exists and DoesNotExist.
                                            type: array
                                            maxItems: 32
                                            x-kubernetes-list-type: atomic
                                            items:
                                              type: string
                                              maxLength: 63
              topologySpreadConstraints:
                description: Constraints on how the pods are spread across zones or Kubernetes nodes. By default, the scheduler
                  spreads them across nodes where possible.
                type: array
                maxItems: 8
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys: [topologyKey, whenUnsatisfiable]
                items:
                  description: A constraint on how matching pods are spread across topology domains, such as nodes or zones.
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
                      description: Selects the pods that are counted in each domain. The operator adds no selector, so if
                        this is omitted, no pods are counted and the constraint has no effect.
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
                                description: Values to compare with. Required for In and NotIn, and must be empty for Exists
                                  and DoesNotExist.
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
                      description: Whether nodes that the pod's node affinity or node selector excludes are left out of the
                        calculation (Honor) or included (Ignore). Defaults to Honor.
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
                description: Additional labels for the pod. The prefixes agentworld.dev/ and app.kubernetes.io/ are reserved.
                type: object
                maxProperties: 32
                x-kubernetes-validations:
                - rule: self.all(k, !k.startsWith('agentworld.dev/') && !k.startsWith('app.kubernetes.io/'))
                  message: 'labels of agentworld.dev/ and app.kubernetes.io/ are set by the operator: choose another prefix'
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
                    description: Size of the volume. It can be increased if the storage class allows volume expansion. It
                      cannot be decreased, except while the resource is Degraded, so that you can revert an increase that
                      the cluster rejected.
                    type: string
                    maxLength: 24
                    x-kubernetes-validations:
                    - rule: self.matches(r'^[1-9][0-9]{0,14}(\.[0-9]{1,3})?(k|M|G|T|P|Ki|Mi|Gi|Ti|Pi)?$')
                      message: 'is not a size: use a number with a unit, such as 10Gi or 500M'
                    default: 10Gi
                  maxSize:
                    description: Size up to which the operator expands the volume automatically, by 50% each time it is 80%
                      full. The storage class must allow volume expansion. If omitted, the volume is not expanded automatically.
                    type: string
                    maxLength: 24
                    x-kubernetes-validations:
                    - rule: self.matches(r'^[1-9][0-9]{0,14}(\.[0-9]{1,3})?(k|M|G|T|P|Ki|Mi|Gi|Ti|Pi)?$')
                      message: 'is not a size: use a number with a unit, such as 10Gi or 500M'
                  storageClassName:
                    description: Name of the StorageClass of the volume. Defaults to the cluster's default class. It cannot
                      be changed, except while the resource is Degraded, and a change never affects an existing volume.
                    type: string
                    maxLength: 253
                    minLength: 1
                  labels:
                    description: Additional labels for the PersistentVolumeClaim, for example for backup or cost tools.
                    type: object
                    maxProperties: 32
                    x-kubernetes-validations:
                    - rule: self.all(k, !k.startsWith('agentworld.dev/') && !k.startsWith('app.kubernetes.io/'))
                      message: 'labels of agentworld.dev/ and app.kubernetes.io/ are set by the operator: choose another prefix'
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
              world:
                description: Name of the World that this Validator belongs to, in the same namespace. Immutable.
                type: string
                maxLength: 63
                x-kubernetes-validations:
                - rule: self.matches(r'^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$')
                  message: 'is not an id: use 1 to 63 lower-case letters, digits or ''-'', and begin and end with a letter
                    or digit'
                - rule: self == oldSelf
                  message: 'a Validator cannot move to another World: make a new one there'
              validatorId:
                description: Id of the validator in the membership directory and in its votes. Defaults to the name of this
                  resource. Immutable.
                type: string
                maxLength: 63
                x-kubernetes-validations:
                - rule: self.matches(r'^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$')
                  message: 'is not an id: use 1 to 63 lower-case letters, digits or ''-'', and begin and end with a letter
                    or digit'
              weight:
                description: Voting weight of the validator.
                type: integer
                format: int32
                minimum: 1
                maximum: 1000000
                default: 1
              roles:
                description: Roles of the node, which must include validator, executor or storage. With validator, the node
                  executes blocks, votes, and may become the sequencer; this role cannot be added or removed later. With executor,
                  it executes blocks even if it does not vote. With storage, it keeps all blocks instead of only those since
                  its oldest retained snapshot; a node that has only this role executes nothing. With gateway, it accepts
                  actions even if it does not vote. The other roles have no effect.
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
                description: Network identity of the node. If omitted, an identity is generated.
                type: object
                properties:
                  secretRef:
                    description: Secret that holds your own Ed25519 private key for the network identity, in PKCS#8 PEM format.
                    type: object
                    required: [name]
                    properties:
                      name:
                        description: Name of the Secret, in the namespace of this resource.
                        type: string
                        maxLength: 253
                        minLength: 1
                      key:
                        description: Key of the entry in the Secret that holds the PEM-encoded private key.
                        type: string
                        maxLength: 253
                        x-kubernetes-validations:
                        - rule: self.matches(r'^[-._a-zA-Z0-9]+$')
                          message: 'is not the name of an entry: use a-z A-Z 0-9 - . _'
                        default: identity.pem
              suspend:
                description: Stop the validator's pod and keep its data. The validator remains a member of the world.
                type: boolean
                default: false
              drain:
                description: Remove the validator from the world. It first leaves the membership directory, and then its pod
                  is stopped.
                type: boolean
                default: false
          status:
            description: Most recently observed state of the Validator. The operator derives it, and rebuilds it if it is
              lost.
            type: object
            properties:
              observedGeneration:
                description: The metadata.generation of the resource that this status describes.
                type: integer
                format: int64
                minimum: 0
                maximum: 9007199254740991
              conditions:
                description: 'Current conditions of the Validator: Ready, InSync, Member, KeyReady and Degraded.'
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
              phase:
                description: Current phase in the validator's lifecycle.
                type: string
                maxLength: 32
                enum: [Pending, Starting, Syncing, Voting, Serving, Lagging, Draining, Suspended, Failed]
              peerId:
                description: Network identity of the node, as a libp2p peer id.
                type: string
                maxLength: 128
              publicKey:
                description: Public key of the validator's active signing key, as 64 hex digits.
                type: string
                maxLength: 128
              pod:
                description: Name of the validator's pod.
                type: string
                maxLength: 253
              lease:
                description: Not used. The operator does not set this field.
                type: string
                maxLength: 253
              head:
                description: Latest block that the validator has committed.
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
              lag:
                description: Number of blocks by which the validator is behind the world's latest block.
                type: integer
                format: int64
                minimum: 0
                maximum: 9007199254740991
              directoryEpoch:
                description: Epoch of the membership directory that is active on the validator.
                type: integer
                format: int64
                minimum: 0
                maximum: 9007199254740991
              revokedSetHash:
                description: Checksum of the set of revoked keys that the validator knows.
                type: string
                maxLength: 64
                pattern: ^[0-9a-f]{64}$
              lastSeenTime:
                description: Time at which the validator last responded to the operator. It is updated only when another part
                  of the status changes.
                type: string
                maxLength: 40
                format: date-time
              evidence:
                description: The first 16 proofs that this validator signed conflicting messages, each with both messages.
                  A node serves the proofs that it holds at /v1/evidence.
                type: array
                maxItems: 16
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys: [hash]
                items:
                  description: 'Proof of equivocation: two conflicting votes or proposals that this validator signed.'
                  type: object
                  required: [hash]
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
