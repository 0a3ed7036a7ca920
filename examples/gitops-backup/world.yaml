apiVersion: agentworld.dev/v1alpha1
kind: World
metadata:
  name: town
spec:
  storage:
    objectStore:
      bucket: worlds
      endpoint: https://minio.example:9000
      secretRef: {name: s3}
  backup:
    recipients: [age1-replace-with-your-public-key]  # printed by: age-keygen -o key.txt
    recoveryPoint: 30s  # a disaster loses the blocks of about this time
  restore:
    ifMissing: Create  # restore the town if the bucket has it, and create it otherwise
    identityRef: {name: backup-key}  # a Secret with key.txt, which only a restore reads
