"""Create the cluster's certificate authority, the certificates of its components, and their kubeconfigs."""

import base64
import json
import secrets
from pathlib import Path

from .commands import run
from .settings import MAX_NODES, Addresses, Folders

_VALIDITY_DAYS = "3650"


def create(folders: Folders, addresses: Addresses) -> None:
    """Create the CA, the service account key and the components' certificates if missing, and write the kubeconfigs."""
    pki = folders.pki
    create_ca(pki)
    dns_names = [
        "kubernetes",
        "kubernetes.default",
        "kubernetes.default.svc",
        "kubernetes.default.svc.cluster.local",
        "localhost",
    ]
    server_alt_names = [f"DNS:{name}" for name in dns_names]
    server_alt_names += [f"IP:{ip}" for ip in ("127.0.0.1", addresses.kubernetes_ip, addresses.host_ip)]
    _create_certificate(pki, "apiserver", "/CN=kube-apiserver", server_alt_names)
    for name, subject in {
        "admin": "/O=system:masters/CN=admin",
        "kubelet-client": "/O=system:masters/CN=kube-apiserver-kubelet-client",
        "controller-manager": "/CN=system:kube-controller-manager",
        "scheduler": "/CN=system:kube-scheduler",
        "proxy": "/CN=system:kube-proxy",
        "front-proxy": "/CN=front-proxy-client",
    }.items():
        _create_certificate(pki, name, subject, [])
    for name in ("controller-manager", "scheduler"):
        _write_kubeconfig(folders, pki / f"{name}.kubeconfig", name, addresses.server)
    _write_kubeconfig(folders, pki / "proxy.kubeconfig", "proxy", addresses.server_for_nodes)
    _write_kubeconfig(folders, pki / "add-ons.kubeconfig", "admin", addresses.server_for_nodes)
    _write_kubeconfig(folders, folders.kubeconfig, "admin", addresses.server)


def create_node(folders: Folders, addresses: Addresses, node: int) -> None:
    """Create the certificate of a node's kubelet if it is missing, and write its kubeconfig."""
    if not 1 <= node <= MAX_NODES:
        raise ValueError(f"node {node}")
    name = f"node{node}"
    alt_names = [f"DNS:{name}", f"IP:{addresses.node_ip(node)}", "IP:127.0.0.1"]
    _create_certificate(folders.pki, name, f"/O=system:nodes/CN=system:node:{name}", alt_names)
    _write_kubeconfig(folders, folders.pki / f"{name}.kubeconfig", name, addresses.server_for_nodes)


def create_ca(pki: Path, *, has_key_usage: bool = False) -> None:
    """Create the CA and the key pair that signs service account tokens, unless the CA exists.

    By default the CA has no key usage, like that of MicroK8s. Tests then fail if a client is stricter than kubectl.
    """
    pki.mkdir(parents=True, exist_ok=True, mode=0o700)
    if (pki / "ca.crt").exists():
        return
    for name in ("ca", "service-account"):
        run(["openssl", "ecparam", "-name", "prime256v1", "-genkey", "-noout", "-out", pki / f"{name}.key"])
    run(["openssl", "ec", "-in", pki / "service-account.key", "-pubout", "-out", pki / "service-account.pub"])
    subject: list[str | Path] = ["-subj", "/CN=agent-world-local", "-days", _VALIDITY_DAYS]
    if has_key_usage:
        subject += ["-addext", "keyUsage=critical,digitalSignature,keyCertSign,cRLSign"]
    run(["openssl", "req", "-x509", "-new", "-key", pki / "ca.key", *subject, "-out", pki / "ca.crt"])


def _create_certificate(pki: Path, name: str, subject: str, alt_names: list[str]) -> None:
    """Create a key and a certificate for both server and client authentication, unless the certificate exists."""
    key, request, extensions, certificate = (pki / f"{name}.{suffix}" for suffix in ("key", "csr", "ext", "crt"))
    if certificate.exists():
        return
    run(["openssl", "ecparam", "-name", "prime256v1", "-genkey", "-noout", "-out", key])
    run(["openssl", "req", "-new", "-key", key, "-subj", subject, "-out", request])
    lines = ["keyUsage=critical,digitalSignature", "extendedKeyUsage=serverAuth,clientAuth"]
    lines += ["subjectAltName=" + ",".join(alt_names)] if alt_names else []
    extensions.write_text("\n".join(lines) + "\n")
    # Use a random serial number, because openssl's serial file is not safe when nodes are created in parallel.
    serial = hex(secrets.randbits(128) | 1 << 127)
    signer: list[str | Path] = [
        "-CA",
        pki / "ca.crt",
        "-CAkey",
        pki / "ca.key",
        "-set_serial",
        serial,
        "-days",
        _VALIDITY_DAYS,
    ]
    run(["openssl", "x509", "-req", "-in", request, *signer, "-extfile", extensions, "-out", certificate])
    request.unlink()
    extensions.unlink()


def _write_kubeconfig(folders: Folders, path: Path, user: str, server: str) -> None:
    """Write a kubeconfig with embedded credentials, so that it can be copied. It is JSON, which is valid YAML."""

    def data(name: str) -> str:
        return base64.b64encode((folders.pki / name).read_bytes()).decode()

    document = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [
            {"name": folders.name, "cluster": {"server": server, "certificate-authority-data": data("ca.crt")}}
        ],
        "users": [
            {
                "name": user,
                "user": {"client-certificate-data": data(f"{user}.crt"), "client-key-data": data(f"{user}.key")},
            }
        ],
        "contexts": [{"name": folders.name, "context": {"cluster": folders.name, "user": user}}],
        "current-context": folders.name,
    }
    path.touch(mode=0o600)
    path.write_text(json.dumps(document, indent=1) + "\n")
