# Lets the agents reach their gateway, even in a namespace that denies all traffic by default, and nothing else.
# Add a rule for any other service that your agents call, such as the API of a language model.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: folk
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: folk}
  policyTypes: [Ingress, Egress]
  egress:
    - ports:  # DNS, which OpenShift serves on 5353
        - {port: 53, protocol: UDP}
        - {port: 53, protocol: TCP}
        - {port: 5353, protocol: UDP}
        - {port: 5353, protocol: TCP}
    - to:
        - podSelector:
            matchExpressions:  # unlike matchLabels, these stay valid if an overlay renames the World or adds labels
              - {key: agentworld.dev/world, operator: Exists}
              - {key: app.kubernetes.io/component, operator: In, values: [gateway]}
      ports:
        - {port: 8080, protocol: TCP}  # the port of the pod, whichever port the Service has
