"""The cluster of the end-to-end tests is as untidy as untidy.yaml says."""

from tests.e2e.kube import FULL_MACHINE, IMAGES, REWRITTEN_MEMORY, SIDECAR, mirrored, wait_until


def test_admission_has_changed_the_pods_of_the_operator_and_the_nodes(aurora):
    nodes = aurora.namespace.find("pods", "app.kubernetes.io/component in (validator,gateway)")
    for target, pods in (("node", nodes), ("operator", aurora.namespace.cluster.operator_pods())):
        assert pods
        for pod in pods:
            injected, own = pod["spec"]["containers"]
            assert injected["name"] == SIDECAR
            assert own["image"] == mirrored(IMAGES[target])
            assert own["resources"]["requests"]["memory"] == REWRITTEN_MEMORY


def test_the_scheduler_finds_no_room_on_a_healthy_machine(cluster):
    container = {"name": "any", "image": "localhost/none", "resources": {"requests": {"memory": "2Mi"}}}
    spec = {"nodeSelector": {"kubernetes.io/hostname": FULL_MACHINE}, "containers": [container]}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "too-large", "namespace": "default"}, "spec": spec}

    def status() -> str:
        return str(cluster.api.get("pod", "default", "too-large")["status"])

    cluster.kubectl("apply", "-f", "-", stdin=pod)
    wait_until("the scheduler's refusal", lambda: "1 Insufficient memory" in status(), explain=status)
    cluster.kubectl("delete", "-f", "-", stdin=pod)
