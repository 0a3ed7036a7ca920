# What production clusters have and a new one lacks. Cluster.make_untidy fills in the variables.
#
# Our images point to a mirror, their memory requests change, and each pod gets a first container that never exits. One
# machine has no room, and the local provider's CA has no key usage. In a test, use `own_container`,
# `Cluster.build_images` and `Cluster.first_machine`.
#
# Admission changes pods as a registry mirror, an autoscaler and a service mesh do.
apiVersion: $admission_api
kind: MutatingAdmissionPolicy
metadata: {name: untidy}
spec:
  failurePolicy: Fail
  reinvocationPolicy: Never
  matchConstraints:
    resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}]
  matchConditions:
    # This leaves out the cluster's own pods, and restored pods that have been changed before.
    - name: runs-our-image
      expression: object.spec.containers.exists(c, c.image.matches("^$origin(node|operator)"))
  mutations:
    - patchType: ApplyConfiguration
      applyConfiguration:
        expression: |
          Object{spec: Object.spec{
            initContainers: object.spec.?initContainers.orValue([]).map(c, Object.spec.initContainers{
              name: c.name,
              image: c.image.replace("$origin", "$mirror")
            }),
            containers: object.spec.containers.map(c, Object.spec.containers{
              name: c.name,
              image: c.image.replace("$origin", "$mirror"),
              resources: Object.spec.containers.resources{requests: {"memory": "$memory"}}
            })
          }}
    - patchType: JSONPatch
      jsonPatch:
        expression: |
          [JSONPatch{op: "add", path: "/spec/containers/0", value: {
            "name": dyn("$sidecar"),
            "image": dyn("$pause_image"),
            "securityContext": dyn({
              "runAsNonRoot": dyn(true),
              "runAsUser": dyn(1337),
              "allowPrivilegeEscalation": dyn(false),
              "capabilities": dyn({"drop": ["ALL"]}),
              "seccompProfile": dyn({"type": "RuntimeDefault"})
            })
          }}]
---
apiVersion: $admission_api
kind: MutatingAdmissionPolicyBinding
metadata: {name: untidy}
spec: {policyName: untidy}
---
# A healthy machine that has no room. It never runs a pod, so a heartbeat can stand in for its kubelet.
apiVersion: v1
kind: Node
metadata:
  name: $full_machine
  labels: {kubernetes.io/hostname: $full_machine, kubernetes.io/os: linux}
status:
  capacity: {cpu: 1m, memory: 1Mi, pods: "0"}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: heartbeat, namespace: kube-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: heartbeat}
rules: [{apiGroups: [""], resources: [nodes/status], resourceNames: [$full_machine], verbs: [patch]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: heartbeat}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: heartbeat}
subjects: [{kind: ServiceAccount, name: heartbeat, namespace: kube-system}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: heartbeat, namespace: kube-system}
spec:
  selector: {matchLabels: {app: heartbeat}}
  template:
    metadata: {labels: {app: heartbeat}}
    spec:
      serviceAccountName: heartbeat
      terminationGracePeriodSeconds: 0
      containers:
        - name: heartbeat
          image: $python_image
          command:
            - python
            - -uc
            - |
              import json, os, pathlib, ssl, time, urllib.request

              account = pathlib.Path("/var/run/secrets/kubernetes.io/serviceaccount")
              context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
              context.load_verify_locations(account / "ca.crt")
              url = f"https://{os.environ['KUBERNETES_SERVICE_HOST']}/api/v1/nodes/$full_machine/status"
              while True:
                  ready = {"type": "Ready", "status": "True", "lastHeartbeatTime": time.strftime("%FT%TZ", time.gmtime())}
                  body = json.dumps({"status": {"conditions": [ready]}}).encode()
                  token = (account / "token").read_text()
                  headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/merge-patch+json"}
                  request = urllib.request.Request(url, body, headers, method="PATCH")
                  try:
                      urllib.request.urlopen(request, timeout=10, context=context).close()
                  except OSError as error:  # some tests stop the API server
                      print(error)
                  time.sleep(10)
