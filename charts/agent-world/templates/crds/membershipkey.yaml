{{- /* Made from node/agentworld_core/manifests by hack/generate-resources; edit those. */}}
{{- if .Values.crds.enabled }}
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: membershipkeys.agentworld.dev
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
    kind: MembershipKey
    listKind: MembershipKeyList
    plural: membershipkeys
    singular: membershipkey
    shortNames: [awk]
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
    - name: Purpose
      type: string
      jsonPath: .spec.purpose
      description: What it signs.
    - name: Ready
      type: string
      jsonPath: .status.conditions[?(@.type=="Ready")].status
      description: Whether it does what it is for.
    - name: Generation
      type: integer
      jsonPath: .status.activeGeneration
      description: The generation that signs now.
      format: int64
    - name: Active key
      type: string
      jsonPath: .status.activeKeyId
      description: Id of the key that signs now.
    - name: Age
      type: date
      jsonPath: .metadata.creationTimestamp
      description: Time since it was created.
    - name: Validator
      type: string
      jsonPath: .spec.validator
      description: The validator that signs with it.
      priority: 1
    - name: Rotating
      type: string
      jsonPath: .status.conditions[?(@.type=="Rotating")].status
      description: Whether a rotation is under way.
      priority: 1
    - name: Converged
      type: string
      jsonPath: .status.conditions[?(@.type=="RevocationsConverged")].status
      description: Whether all nodes refuse the revoked keys.
      priority: 1
    - name: Next rotation
      type: string
      jsonPath: .status.nextRotationTime
      description: Time of the next regular rotation.
      priority: 1
    - name: Requested
      type: integer
      jsonPath: .spec.generation
      description: The generation that the spec requests.
      format: int64
      priority: 1
    schema:
      openAPIV3Schema:
        description: A MembershipKey is one named signing key of a World, with its generations, its rotation and its revocations.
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
            description: What the key should be.
            type: object
            required: [world]
            properties:
              world:
                description: Name of the World in this namespace. Immutable.
                type: string
                maxLength: 63
                x-kubernetes-validations:
                - rule: self.matches(r'^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$')
                  message: 'is not an id: use 1 to 63 lower-case letters, digits or ''-'', and begin and end with a letter
                    or digit'
                - rule: self == oldSelf
                  message: 'a MembershipKey cannot move to another World: make a new one there'
              purpose:
                description: 'Validator: signs votes and blocks. Governance: signs who is a member and which keys are revoked.
                  Immutable.'
                type: string
                maxLength: 32
                enum: [Governance, Validator]
                x-kubernetes-validations:
                - rule: self == oldSelf
                  message: 'the purpose of a key cannot be changed: make another MembershipKey instead'
                default: Validator
              validator:
                description: Name of the Validator that signs with it; required for purpose Validator. Immutable.
                type: string
                maxLength: 63
                x-kubernetes-validations:
                - rule: self.matches(r'^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$')
                  message: 'is not an id: use 1 to 63 lower-case letters, digits or ''-'', and begin and end with a letter
                    or digit'
                - rule: self == oldSelf
                  message: 'a key cannot be handed to another validator: make another MembershipKey instead'
              algorithm:
                description: Signature algorithm. Immutable.
                type: string
                maxLength: 32
                enum: [Ed25519]
                x-kubernetes-validations:
                - rule: self == oldSelf
                  message: 'the algorithm of a key cannot be changed: make another MembershipKey instead'
                default: Ed25519
              generation:
                description: Raise it to rotate the key, by up to 100 in one edit. It cannot be lowered. A revocation or a
                  scheduled rotation also creates a generation, so status.activeGeneration may be higher.
                type: integer
                format: int32
                minimum: 1
                maximum: 1000000
                x-kubernetes-validations:
                - rule: self >= oldSelf
                  message: 'generation never goes back: an old key is not used again. Keep the current value, or raise it
                    to rotate again'
                - rule: self <= oldSelf + 100
                  message: generation grows by at most 100 in one edit
                default: 1
              rotation:
                description: Regular rotation.
                type: object
                properties:
                  interval:
                    description: How often the key is rotated; only by hand when absent. A duration such as 500ms, 15s, 1m30s
                      or 24h.
                    type: string
                    minLength: 2
                    maxLength: 32
                    x-kubernetes-validations:
                    - rule: (self == '' || !self.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$'))
                        || (duration(self) >= duration('1s') && duration(self) <= duration('87600h'))
                      message: must lie between 1s and 87600h
                    - rule: self.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$')
                      message: 'is not a duration: use h, m, s or ms in this order, such as 720h (30 days), 1m30s or 500ms'
                  overlap:
                    description: 'How long the old key is still trusted after the new one signs. Without effect for purpose
                      Governance: there the old key ends when the new one begins to count. A duration such as 500ms, 15s,
                      1m30s or 24h.'
                    type: string
                    minLength: 2
                    maxLength: 32
                    x-kubernetes-validations:
                    - rule: (self == '' || !self.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$'))
                        || (duration(self) >= duration('1s') && duration(self) <= duration('8760h'))
                      message: must lie between 1s and 8760h
                    - rule: self.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$')
                      message: 'is not a duration: use h, m, s or ms in this order, such as 720h (30 days), 1m30s or 500ms'
                    default: 24h
                  suspend:
                    description: Stop the regular rotation.
                    type: boolean
                    default: false
                  window:
                    description: Begin the regular rotation only in these hours; at any time when absent. What you ask for
                      by generation or revoked does not wait for them.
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
                x-kubernetes-validations:
                - rule: (has(self.interval) && (self.interval == '' || !self.interval.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$')))
                    || (has(self.overlap) && (self.overlap == '' || !self.overlap.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$')))
                    || (!has(self.interval) || duration(self.interval) >= duration(self.overlap) + duration(self.overlap))
                  message: 'interval must be at least twice overlap: a key has to retire before the next rotation'
                default: {}
              secretRef:
                description: Secret with your own private key (PKCS#8 PEM) for the current generation; one is made when absent.
                  To rotate, put a new key into this Secret or name another one, and raise generation.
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
                    default: private.pem
              publicKey:
                description: Public key of a governance key whose private half is kept outside of the cluster, 64 hex digits
                  as `agentworld keys show` prints them. What it has to sign waits in the ConfigMap <world>-unsigned.
                type: string
                maxLength: 64
                x-kubernetes-validations:
                - rule: self.matches(r'^[0-9a-f]{64}$')
                  message: 'is not a public key: write the 64 hex digits that `agentworld keys show FILE` prints'
              revoked:
                description: 'Edit it to revoke: ids of keys that must not be trusted any more. Entries cannot be changed
                  or removed, except that you may remove an id that is listed in status.unknownKeyIds.'
                type: array
                maxItems: 256
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys: [keyId]
                items:
                  description: One revoked key.
                  type: object
                  required: [keyId]
                  properties:
                    keyId:
                      description: Id of the key, as in status.keys.
                      type: string
                      maxLength: 32
                      x-kubernetes-validations:
                      - rule: self.matches(r'^[0-9a-f]{32}$')
                        message: 'is not a key id: use 32 lower-case hex digits'
                    reason:
                      description: Why, for people and for the record.
                      type: string
                      maxLength: 256
                      minLength: 1
                      default: unspecified
                    at:
                      description: When; the time at which the operator sees it when absent.
                      type: string
                      maxLength: 40
                      format: date-time
                  x-kubernetes-validations:
                  - rule: self == oldSelf
                    message: 'an entry of revoked cannot be changed: it has been signed and published'
                default: []
            x-kubernetes-validations:
            - rule: self.purpose != 'Validator' || has(self.validator)
              message: a key with purpose Validator needs the name of its validator
              fieldPath: .validator
            - rule: self.purpose != 'Governance' || !has(self.validator)
              message: 'a key with purpose Governance belongs to no validator: remove validator or set purpose Validator'
              fieldPath: .validator
            - rule: self.purpose == 'Governance' || !has(self.publicKey)
              message: 'publicKey is for purpose Governance alone: a validator signs with a private key of its own'
              fieldPath: .publicKey
            - rule: '!has(self.secretRef) || !has(self.publicKey)'
              message: 'a key is kept either here or elsewhere: remove secretRef or publicKey'
              fieldPath: .publicKey
            - rule: '!has(self.publicKey) || !has(self.rotation.interval)'
              message: 'only who keeps the private key can make the next one: remove rotation.interval or publicKey'
              fieldPath: .publicKey
          status:
            description: What the key is; derived, and made again when lost.
            type: object
            properties:
              observedGeneration:
                description: Generation of the spec that this status speaks of.
                type: integer
                format: int64
                minimum: 0
                maximum: 9007199254740991
              conditions:
                description: 'What is true of this resource right now: Ready, Rotating, RevocationsConverged and Degraded.'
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
              activeKeyId:
                description: Id of the key that signs now.
                type: string
                maxLength: 32
                pattern: ^[0-9a-f]{32}$
              activeGeneration:
                description: Generation of the key that signs now.
                type: integer
                format: int32
                minimum: 1
                maximum: 1000000
              publicKey:
                description: Public key of the key that signs now, 64 hex digits.
                type: string
                maxLength: 128
              keys:
                description: All keys of this name.
                type: array
                maxItems: 64
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys: [keyId]
                items:
                  description: One key.
                  type: object
                  required: [keyId]
                  properties:
                    keyId:
                      description: Id of the key.
                      type: string
                      maxLength: 32
                      pattern: ^[0-9a-f]{32}$
                    generation:
                      description: Its number; each rotation brings the next.
                      type: integer
                      format: int32
                      minimum: 1
                      maximum: 1000000
                    publicKey:
                      description: Its public key, 64 hex digits.
                      type: string
                      maxLength: 128
                    state:
                      description: Pending (no node trusts it yet), Trusted, Active (it signs), Retiring (another one signs,
                        and it still counts), Retired (it does not count any more) or Revoked.
                      type: string
                      maxLength: 32
                      enum: [Pending, Trusted, Active, Retiring, Retired, Revoked]
                    notBefore:
                      description: From when on it signs.
                      type: string
                      maxLength: 40
                      format: date-time
                    notAfter:
                      description: Until when it is trusted.
                      type: string
                      maxLength: 40
                      format: date-time
                    revokedAt:
                      description: When it was revoked.
                      type: string
                      maxLength: 40
                      format: date-time
                    reason:
                      description: Why it was revoked.
                      type: string
                      maxLength: 256
                    acknowledgedBy:
                      description: How many nodes confirmed its state.
                      type: integer
                      format: int32
                      minimum: 0
                      maximum: 1000000
                    pendingNodes:
                      description: Nodes that have not confirmed its state.
                      type: array
                      maxItems: 256
                      x-kubernetes-list-type: set
                      items:
                        type: string
                        maxLength: 63
              nextRotationTime:
                description: Time of the next regular rotation.
                type: string
                maxLength: 40
                format: date-time
              progressDeadline:
                description: When the pending rotation or revocation counts as stalled, and Degraded becomes True.
                type: string
                maxLength: 40
                format: date-time
              unknownKeyIds:
                description: Entries of spec.revoked that match no key of the world. They have revoked nothing, and may be
                  removed.
                type: array
                maxItems: 256
                x-kubernetes-list-type: set
                items:
                  type: string
                  maxLength: 32
                  pattern: ^[0-9a-f]{32}$
              failures:
                description: Unused. Failed tries of the step at hand.
                type: integer
                format: int32
                minimum: 0
                maximum: 1000000
              nextAttemptTime:
                description: Unused. When the step at hand is tried again.
                type: string
                maxLength: 40
                format: date-time
        x-kubernetes-validations:
        - rule: self.metadata.name.matches('^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$')
          message: the name of a MembershipKey is 1 to 63 lower-case letters, digits or '-', and begins and ends with a letter
            or digit
        - rule: '!(has(oldSelf.status) && has(oldSelf.status.keys) && oldSelf.status.keys.exists(k, has(k.generation) && k.generation
            == oldSelf.spec.generation)) || self.spec.generation != oldSelf.spec.generation || (has(self.spec.secretRef) ?
            has(oldSelf.spec.secretRef) && self.spec.secretRef == oldSelf.spec.secretRef : !has(oldSelf.spec.secretRef))'
          message: 'the key of this generation exists already: raise generation by one together with secretRef'
          fieldPath: .spec.secretRef
        - rule: self.spec.generation == oldSelf.spec.generation || !has(self.spec.publicKey) || !has(oldSelf.spec.publicKey)
            || self.spec.publicKey != oldSelf.spec.publicKey
          message: 'a new generation needs a new public key: write that of another key, or remove publicKey to have a key
            made'
          fieldPath: .spec.publicKey
        - rule: 'self.spec.generation != oldSelf.spec.generation || (has(self.spec.publicKey) ? has(oldSelf.spec.publicKey)
            && self.spec.publicKey == oldSelf.spec.publicKey : !has(oldSelf.spec.publicKey))'
          message: 'the key of this generation exists already: raise generation by one together with publicKey'
          fieldPath: .spec.publicKey
        - rule: oldSelf.spec.revoked.all(o, self.spec.revoked.exists(n, n.keyId == o.keyId) || (has(oldSelf.status) && has(oldSelf.status.unknownKeyIds)
            && o.keyId in oldSelf.status.unknownKeyIds))
          message: 'an entry of revoked cannot be removed: a revocation is for ever'
          fieldPath: .spec.revoked
{{- end }}
