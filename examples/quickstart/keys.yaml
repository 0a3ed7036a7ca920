# The signing key of one validator. It is declared here so that you can rotate or revoke it by editing this file.
# The keys of the other validators are created automatically.
apiVersion: agentworld.dev/v1alpha1
kind: MembershipKey
metadata: {name: aurora-0-signing}
spec:
  world: aurora
  purpose: Validator
  validator: aurora-0
  generation: 1          # to rotate, increment this and apply the file again; to revoke, add an entry to `revoked`
  rotation: {overlap: 1h}
