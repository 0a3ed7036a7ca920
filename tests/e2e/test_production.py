"""The production World of the manual runs as the page shows it, rotates its keys, and comes back from its bucket."""

import asyncio
import shlex
import ssl
import sys
from operator import attrgetter
from pathlib import Path
from urllib.parse import urlsplit

import pyrage
import pytest
import yaml

from agentworld_client.access.credentials import Credentials, register_credentials
from tests import readme
from tests.e2e.kube import Namespace, RunningWorld
from tests.e2e.test_restore import PORT
from tests.e2e.test_world import act, verify
from tests.integration.buckets import KEY, KEY_ID, SECRET, serving

pytestmark = pytest.mark.long

PAGE = "docs/operations/production.md"
VALIDATORS = [f"aurora-{number}" for number in range(4)]


def run(namespace: Namespace, folder: Path, commands: str) -> str:
    """Run commands of the page in ``folder``. The test generates the age key itself, and needs no ``age-keygen``."""
    setup = f"""
        cd {shlex.quote(str(folder))}
        export AWS_ACCESS_KEY_ID={KEY_ID} AWS_SECRET_ACCESS_KEY={shlex.quote(KEY)}
        export PATH={shlex.quote(str(Path(sys.executable).parent))}:$PATH
        age-keygen() {{ test "$*" = "-o key.txt"; }}
    """
    return namespace.cluster.shell(f"{setup}\n{commands}", namespace=namespace.name)


def connect(running: RunningWorld, folder: Path) -> str:
    """Run the page's commands for a client, and return an address at which this process is a client too."""
    commands = readme.code_block("Connect a client", "sh", page=PAGE)
    with running.gateway() as forwarded:
        run(running.namespace, folder, commands.replace(":8080", f":{urlsplit(forwarded).port}"))
    url = running.gateway_url().replace("http://", "https://")
    tls = ssl.create_default_context(cafile=folder / "ca.crt")
    register_credentials(url, Credentials(token=running.token(), tls=tls))
    return url


def rotate_all_keys(running: RunningWorld) -> None:
    """Shorten the schedule until each key has been rotated once, and check that no quorum rotates at once."""
    namespace = running.namespace
    times = {namespace.status("membershipkey", name)["nextRotationTime"] for name in VALIDATORS}
    assert len(times) == len(VALIDATORS)

    def have_rotated() -> bool:
        keys = [key["status"] for key in namespace.find("membershipkeys") if key["metadata"]["name"] in VALIDATORS]
        rotating = [key for key in keys if {row["state"] for row in key["keys"]} & {"Trusted", "Retiring"}]
        assert len(rotating) < 3, keys
        return all(key["activeGeneration"] > 1 for key in keys)

    namespace.patch("aw", "aurora", {"validators": {"keyRotation": {"interval": "20s", "overlap": "2s"}}})
    running.wait("every key has been rotated", have_rotated)
    namespace.patch("aw", "aurora", {"validators": {"keyRotation": {"interval": "720h"}}})
    running.wait(
        "no key rotates",
        lambda: all(namespace.condition("membershipkey", name, "Rotating")["status"] == "False" for name in VALIDATORS),
    )


def test_production_world_runs_rotates_and_is_restored(namespace, tmp_path):
    identity, host = pyrage.x25519.Identity.generate(), namespace.cluster.host_address()
    manifest = readme.code_block("Create the World", "yaml", page=PAGE)
    assert len(manifest[manifest.index("spec:") :].splitlines()) <= 12
    manifest = manifest.replace("https://minio.example:9000", f"http://{host}:{PORT}")
    manifest = manifest.replace("age1…", str(identity.to_public()))
    (tmp_path / "world.yaml").write_text(manifest)
    running = RunningWorld(namespace, "aurora")

    with serving(tmp_path, PORT, host=host):
        run(namespace, tmp_path, "\n".join(readme.code_blocks("Create the World", "sh", page=PAGE)))
        running.wait_ready()
        url = connect(running, tmp_path)
        asyncio.run(act(url))
        run(namespace, tmp_path, readme.code_block("Check the backup", "sh", page=PAGE))
        rotate_all_keys(running)
        asyncio.run(act(url, 3))
        before = asyncio.run(verify(url))
        running.wait("the backup", lambda: running.status["storage"].get("bucketHeight", 0) >= before.height)
        namespace.cluster.kubectl("delete", "namespace", namespace.name)

        namespace.create()
        namespace.apply(SECRET)
        namespace.write_secret("backup-key", {"key.txt": str(identity)})
        world = yaml.safe_load(manifest)
        genesis_hash = (tmp_path / "genesis-hash.txt").read_text()
        world["spec"]["restore"] = {"genesisHash": genesis_hash, "identityRef": {"name": "backup-key"}}
        namespace.apply(world)
        running.wait_ready()
        url = connect(running, tmp_path)
        asyncio.run(act(url))
        same = attrgetter("genesis_hash", "height", "block_hash", "state_root")
        assert same(asyncio.run(verify(url, up_to=before.height))) == same(before)
