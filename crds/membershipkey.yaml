# Made from node/agentworld_core/manifests by hack/generate-resources; edit those.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: membershipkeys.agentworld.dev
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
        description: MembershipKey is a named signing key of a World, used by a validator or for governance. It controls the
          generations, the rotation and the revocation of that key.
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
            description: Desired state of the MembershipKey.
            type: object
            required: [world]
            properties:
              world:
                description: Name of the World that this key belongs to, in the same namespace. Immutable.
                type: string
                maxLength: 63
                x-kubernetes-validations:
                - rule: self.matches(r'^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$')
                  message: 'is not an id: use 1 to 63 lower-case letters, digits or ''-'', and begin and end with a letter
                    or digit'
                - rule: self == oldSelf
                  message: 'a MembershipKey cannot move to another World: make a new one there'
              purpose:
                description: Use of the key. A Validator key signs votes and blocks. A Governance key signs membership changes
                  and revocations. Immutable.
                type: string
                maxLength: 32
                enum: [Governance, Validator]
                x-kubernetes-validations:
                - rule: self == oldSelf
                  message: 'the purpose of a key cannot be changed: make another MembershipKey instead'
                default: Validator
              validator:
                description: Name of the Validator that signs with this key. Required for the purpose Validator, and not allowed
                  for Governance. Immutable.
                type: string
                maxLength: 63
                x-kubernetes-validations:
                - rule: self.matches(r'^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$')
                  message: 'is not an id: use 1 to 63 lower-case letters, digits or ''-'', and begin and end with a letter
                    or digit'
                - rule: self == oldSelf
                  message: 'a key cannot be handed to another validator: make another MembershipKey instead'
              algorithm:
                description: Signature algorithm of the key. Immutable.
                type: string
                maxLength: 32
                enum: [Ed25519]
                x-kubernetes-validations:
                - rule: self == oldSelf
                  message: 'the algorithm of a key cannot be changed: make another MembershipKey instead'
                default: Ed25519
              generation:
                description: Requested generation of the key. Increase it to rotate the key, by at most 100 in one edit. It
                  cannot be decreased. A revocation or a scheduled rotation also creates a generation, so status.activeGeneration
                  may be higher.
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
                description: Schedule for automatic rotation, and the overlap between an old key and its successor.
                type: object
                properties:
                  interval:
                    description: Interval between automatic rotations. Must be at least twice the overlap. If omitted, the
                      key is not rotated on a schedule. A duration such as 500ms, 15s, 1m30s or 24h.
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
                    description: How long the old key remains trusted after the new key starts signing. Has no effect for
                      the purpose Governance, where the old key becomes invalid as soon as the new one is active. A duration
                      such as 500ms, 15s, 1m30s or 24h.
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
                    description: Suspend scheduled rotations.
                    type: boolean
                    default: false
                  window:
                    description: Daily window in which a scheduled rotation may start. If omitted, it may start at any time.
                      A rotation that you request through generation or revoked does not wait for the window.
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
                x-kubernetes-validations:
                - rule: (has(self.interval) && (self.interval == '' || !self.interval.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$')))
                    || (has(self.overlap) && (self.overlap == '' || !self.overlap.matches(r'^([0-9]{1,6}(\.[0-9]{1,3})?h)?([0-9]{1,6}(\.[0-9]{1,3})?m)?([0-9]{1,6}(\.[0-9]{1,3})?s)?([0-9]{1,6}ms)?$')))
                    || (!has(self.interval) || duration(self.interval) >= duration(self.overlap) + duration(self.overlap))
                  message: 'interval must be at least twice overlap: a key has to retire before the next rotation'
                default: {}
              secretRef:
                description: Secret that holds your own private key for the current generation, in PKCS#8 PEM format. If omitted,
                  a key is generated. To rotate, put a new key into this Secret or refer to another Secret, and increase generation.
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
                    default: private.pem
              publicKey:
                description: Public key of a governance key whose private key is held outside the cluster, as the 64 hex digits
                  that `agentworld keys show` prints. Documents that need its signature wait in the ConfigMap <world>-unsigned.
                  Cannot be combined with secretRef or rotation.interval.
                type: string
                maxLength: 64
                x-kubernetes-validations:
                - rule: self.matches(r'^[0-9a-f]{64}$')
                  message: 'is not a public key: write the 64 hex digits that `agentworld keys show FILE` prints'
              revoked:
                description: Keys that must no longer be trusted. Add an entry to revoke a key. Entries cannot be changed
                  or removed, except that you may remove an id that is listed in status.unknownKeyIds.
                type: array
                maxItems: 256
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys: [keyId]
                items:
                  description: A request to revoke one key.
                  type: object
                  required: [keyId]
                  properties:
                    keyId:
                      description: Id of the key to revoke, as listed in status.keys.
                      type: string
                      maxLength: 32
                      x-kubernetes-validations:
                      - rule: self.matches(r'^[0-9a-f]{32}$')
                        message: 'is not a key id: use 32 lower-case hex digits'
                    reason:
                      description: Human-readable reason for the revocation, which is recorded with it.
                      type: string
                      maxLength: 256
                      minLength: 1
                      default: unspecified
                    at:
                      description: Time of the revocation. Defaults to the time at which the operator processes this entry.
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
            description: Most recently observed state of the MembershipKey. The operator derives it, and rebuilds it if it
              is lost.
            type: object
            properties:
              observedGeneration:
                description: The metadata.generation of the resource that this status describes.
                type: integer
                format: int64
                minimum: 0
                maximum: 9007199254740991
              conditions:
                description: 'Current conditions of the MembershipKey: Ready, Rotating, RevocationsConverged and Degraded.'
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
              activeKeyId:
                description: Id of the active key, which is the one that currently signs.
                type: string
                maxLength: 32
                pattern: ^[0-9a-f]{32}$
              activeGeneration:
                description: Generation of the active key.
                type: integer
                format: int32
                minimum: 1
                maximum: 1000000
              publicKey:
                description: Public key of the active key, as 64 hex digits.
                type: string
                maxLength: 128
              keys:
                description: Generations of this key, oldest first. Only the latest 64 are listed.
                type: array
                maxItems: 64
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys: [keyId]
                items:
                  description: The state of one generation of this key.
                  type: object
                  required: [keyId]
                  properties:
                    keyId:
                      description: Id of the key.
                      type: string
                      maxLength: 32
                      pattern: ^[0-9a-f]{32}$
                    generation:
                      description: Generation of the key. Each rotation creates a higher one.
                      type: integer
                      format: int32
                      minimum: 1
                      maximum: 1000000
                    publicKey:
                      description: Public key, as 64 hex digits.
                      type: string
                      maxLength: 128
                    state:
                      description: 'Lifecycle state of the key: Pending (not trusted by any node yet), Trusted (trusted, but
                        not signing yet), Active (signing), Retiring (replaced, but still trusted), Retired (no longer trusted)
                        or Revoked.'
                      type: string
                      maxLength: 32
                      enum: [Pending, Trusted, Active, Retiring, Retired, Revoked]
                    notBefore:
                      description: Time at which the key started signing.
                      type: string
                      maxLength: 40
                      format: date-time
                    notAfter:
                      description: Time until which the key is trusted. Set once its successor has started signing.
                      type: string
                      maxLength: 40
                      format: date-time
                    revokedAt:
                      description: Time at which the key was revoked.
                      type: string
                      maxLength: 40
                      format: date-time
                    reason:
                      description: Reason that was given for the revocation.
                      type: string
                      maxLength: 256
                    acknowledgedBy:
                      description: Number of nodes that have confirmed the key's current state.
                      type: integer
                      format: int32
                      minimum: 0
                      maximum: 1000000
                    pendingNodes:
                      description: Nodes that have not confirmed the key's current state yet.
                      type: array
                      maxItems: 256
                      x-kubernetes-list-type: set
                      items:
                        type: string
                        maxLength: 63
              nextRotationTime:
                description: Time of the next scheduled rotation.
                type: string
                maxLength: 40
                format: date-time
              progressDeadline:
                description: Time at which the pending rotation or revocation is considered stalled, and the Degraded condition
                  becomes True.
                type: string
                maxLength: 40
                format: date-time
              unknownKeyIds:
                description: Ids in spec.revoked that match no key of the world. These entries have revoked nothing, and may
                  be removed.
                type: array
                maxItems: 256
                x-kubernetes-list-type: set
                items:
                  type: string
                  maxLength: 32
                  pattern: ^[0-9a-f]{32}$
              failures:
                description: Unused. Number of failed attempts at the current step.
                type: integer
                format: int32
                minimum: 0
                maximum: 1000000
              nextAttemptTime:
                description: Unused. Time at which the current step is retried.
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
