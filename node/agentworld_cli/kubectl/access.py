"""The choice of the port and the credentials with which ``kubectl agentworld`` reaches a node.

The plugin has only the user's own Kubernetes rights. A user who may read the World's internal key gets the internal
port, which serves every route. Any other user gets the client port, with a token from the environment or from a Secret.
The certificate of that port does not name the forwarded address, so it is checked against the fingerprint in the
World's status.
"""

from __future__ import annotations

import base64
import contextlib
import dataclasses
import logging
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from agentworld_cli.kubectl.runner import HTTP_PORT, Kubectl
from agentworld_cli.kubectl.status import has_pod_condition, is_pod_running
from agentworld_client.access.certificate_checks import PinnedCertificate
from agentworld_client.access.credential_lookup import TOKEN_VARIABLE, environment_token
from agentworld_client.access.credentials import Credentials, internal_credentials, register_credentials
from agentworld_core.access import InternalKey, Role
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, NotAvailable, NotFound, Unauthorized
from agentworld_util.secret_files import parse_token

log = logging.getLogger(__name__)

_RENEWAL_SECONDS = 1.0
_EXIT_SECONDS = 5.0


@dataclass(frozen=True, kw_only=True)
class PodAccess:
    """The port of a pod, and the credentials to present there."""

    pod: str
    port: int = HTTP_PORT
    credentials: Credentials = dataclasses.field(default_factory=Credentials)
    note: str = ""
    """Why the internal port is not used, and with which credential the client port is."""

    def url(self, local_port: int) -> str:
        """Return the URL of the forwarded port."""
        return f"{'http' if self.credentials.tls is None else 'https'}://127.0.0.1:{local_port}"


def choose_pod(pods: Sequence[Mapping[str, Any]]) -> Mapping[str, Any] | None:
    """Return a ready pod, or else a running one, and among these a gateway. Return None if no pod is running."""
    running = [pod for pod in pods if has_pod_condition(pod, "Ready")] or [pod for pod in pods if is_pod_running(pod)]
    return next(filter(is_gateway, running), next(iter(running), None))


def is_gateway(pod: Mapping[str, Any]) -> bool:
    """Return whether a pod is a gateway, whose successor may have another name."""
    return bool(pod["metadata"]["labels"].get("app.kubernetes.io/component") == "gateway")


def find_access(kubectl: Kubectl, world: Mapping[str, Any], pod: Mapping[str, Any]) -> PodAccess:
    """Return the most capable access to a pod that the user's rights allow. Raise Unauthorized if there is none."""
    internal_port = _internal_port(kubectl, world, pod)
    secret_name = f"{world['metadata']['name']}-internal"
    secrets = SecretReader(kubectl)
    if key := secrets.read(secret_name, "key"):
        credentials = internal_credentials(InternalKey(key))
        return PodAccess(pod=pod["metadata"]["name"], port=internal_port, credentials=credentials)
    cause = secrets.problems[secret_name]
    access = _find_client_access(secrets, world, pod)
    return dataclasses.replace(access, note=f"Secret {secret_name} {cause}, so the client port is used {access.note}")


def find_client_access(kubectl: Kubectl, world: Mapping[str, Any], pod: Mapping[str, Any]) -> PodAccess:
    """Return the access to a pod's client port with the strongest available token. Raise Unauthorized without one."""
    return _find_client_access(SecretReader(kubectl), world, pod)


@contextlib.contextmanager
def connect_to_pod(
    kubectl: Kubectl, access: PodAccess, *, find_successor: Callable[[], str] | None = None
) -> Iterator[str]:
    """Forward a local port to a pod, and yield its URL. The clients of this process present the credentials there.

    Whenever the forward ends, as it does with its pod, it is renewed to the pod that ``find_successor`` names.
    """
    is_done = threading.Event()

    def renew(find_pod: Callable[[], str]) -> None:
        current = forward
        with contextlib.ExitStack() as stack:
            while not is_done.wait(_RENEWAL_SECONDS):
                if current.process.poll() is not None:
                    stack.close()
                    try:
                        renewal = kubectl.port_forward(find_pod(), access.port, from_port=forward.port)
                        current = stack.enter_context(renewal)
                    except AgentWorldError as error:
                        log.debug("cannot renew the port forward yet: %s", error)

    with kubectl.port_forward(access.pod, access.port) as forward:
        url, renewer = access.url(forward.port), threading.Thread(target=renew, args=(find_successor,), daemon=True)
        register_credentials(url, access.credentials)
        if find_successor is not None:
            renewer.start()
        try:
            yield url
        finally:
            register_credentials(url, Credentials())  # another program may listen on the port later
            is_done.set()
            if renewer.is_alive():
                renewer.join(_EXIT_SECONDS)


def _internal_port(kubectl: Kubectl, world: Mapping[str, Any], pod: Mapping[str, Any]) -> int:
    """Return the internal port of a pod. Raise NotAvailable for a pod of an unsupported release that has none."""
    containers = (pod.get("spec") or {}).get("containers") or ()
    ports = [port for item in containers if item["name"] == "node" for port in item.get("ports") or ()]
    for port in ports:
        if port.get("name") == "internal":
            return int(port["containerPort"])
    describe = kubectl.format_command(f"describe aw {world['metadata']['name']}")
    message = f"pod {pod['metadata']['name']} has no internal port, so its release is too old for this plugin"
    raise NotAvailable(message, remedy=f"run `{describe}`, and follow the condition Degraded")


class SecretReader:
    """Reads entries of Secrets. ``problems`` has the reason for each Secret that could not be used."""

    FORBIDDEN = "is not readable with your rights"

    def __init__(self, kubectl: Kubectl):
        self.kubectl = kubectl
        self.problems: dict[str, str] = {}

    def read(self, name: str, key: str) -> str:
        """Return the token or key in an entry, or an empty string if the user cannot get it."""
        try:
            data = self.kubectl.read("secret", name).get("data") or {}
        except (Unauthorized, NotFound) as error:
            self.problems[name] = "does not exist" if isinstance(error, NotFound) else self.FORBIDDEN
            return ""
        value = parse_token(base64.b64decode(data.get(key, "")))
        if value is None:
            self.problems[name] = f"has no valid entry {key}"
        return value or ""


def _find_client_access(secrets: SecretReader, world: Mapping[str, Any], pod: Mapping[str, Any]) -> PodAccess:
    name, status = world["metadata"]["name"], (world.get("status") or {}).get("access")
    describe = secrets.kubectl.format_command(f"describe aw {name}")
    if not status:
        message = f"the operator has not reported the certificate and the tokens of {name} yet"
        raise NotAvailable(message, remedy=f"run `{describe}` to see why")
    tls = None
    if (certificate := status.get("certificate")) is not None:
        if not certificate.get("fingerprint"):
            message = f"{name} has no usable certificate, so its client port accepts no connections"
            raise NotAvailable(message, remedy=f"run `{describe}`, and read the condition CertificateValid")
        tls = PinnedCertificate(bytes.fromhex(certificate["fingerprint"]))
    token, note = _find_token(secrets, name, status)
    return PodAccess(pod=pod["metadata"]["name"], credentials=Credentials(token=token, tls=tls), note=note)


def _find_token(secrets: SecretReader, world_name: str, status: Mapping[str, Any]) -> tuple[str, str]:
    """Return the strongest token that the user has, or an empty one if none is needed, and a phrase that names it."""
    if "anonymous" not in status:
        return "", "without a token"
    if token := environment_token():
        return token, "with the token in the environment"
    anonymous = Role(status["anonymous"])
    useful = [
        row for row in status.get("tokens") or () if row.get("accepted") and not anonymous.includes(Role(row["role"]))
    ]
    for row in sorted(useful, key=lambda row: (row["role"] != Role.SUBMIT.value, row["role"] != Role.READ.value)):
        if token := secrets.read(row["secretName"], row["secretKey"]):
            return token, f"with the token {row['name']} (role {row['role']})"
    if anonymous is not Role.NONE:
        return "", f"without a token (role {anonymous.value})"
    causes = "; ".join(f"Secret {name} {problem}" for name, problem in secrets.problems.items())
    if not secrets.problems:
        raise Unauthorized(f"{world_name} accepts no token", remedy="add one to spec.gateway.access.tokens")
    rule = f'{{apiGroups: [""], resources: [secrets], resourceNames: [{[*secrets.problems][-1]}], verbs: [get]}}'
    raise Unauthorized(
        f"{world_name} needs a token, and none was found: {causes}",
        remedy=f"set {TOKEN_VARIABLE} without AGENTWORLD_GATEWAY, or ask for a Role in"
        f" {secrets.kubectl.namespace_phrase} that can read one of these"
        f" Secrets, such as with the rule {rule}",
    )
