"""Membership changes in a running world: user-created Validators, state sync, and governance keys.

`E2E_BLOCKS=20000 make e2e LONG=1 ARGS='-k long_world'` measures the time until a fifth validator votes in a world with
a long history.
"""

import asyncio
import os
import re
import shlex
import subprocess
import sys
import textwrap
import time
from pathlib import Path

import pytest

from agentworld_client import keys
from agentworld_core.planning.topology import NEW_WORLD
from agentworld_core.signing import Ed25519Signer
from tests.e2e.kube import (
    REPOSITORY,
    TIMEOUT_SECONDS,
    Body,
    Namespace,
    RunningWorld,
    in_sync,
    metrics,
    world,
)
from tests.e2e.test_observers import root_at
from tests.e2e.test_world import act, height_at

BLOCKS = int(os.environ.get("E2E_BLOCKS", "600"))
"""The height of the long world. State sync needs two snapshots, and 20,000 blocks take about ten minutes."""


@pytest.mark.long
def test_user_created_validator_joins_and_leaves_the_directory(aurora):
    namespace = aurora.namespace
    hand = {
        "apiVersion": "agentworld.dev/v1alpha1",
        "kind": "Validator",
        "metadata": {"name": "hand"},
        "spec": {"world": "aurora"},
    }
    namespace.apply(hand)
    aurora.wait("it votes", lambda: namespace.status("awv", "hand").get("phase") == "Voting")
    epoch = aurora.status["directory"]["epoch"]
    namespace.kubectl("delete", "awv", "hand", "--timeout=180s")
    aurora.wait("its pod is gone", lambda: "hand" not in aurora.validators())
    aurora.wait("the World shows the epoch", lambda: aurora.status["directory"]["epoch"] > epoch)
    aurora.wait_reasons("ValidatorJoined", "ValidatorLeft")
    aurora.wait_ready()
    asyncio.run(act(aurora.gateway_url()))


@pytest.mark.long
def test_storage_only_validator_holds_the_blocks_without_joining_the_directory(aurora):
    namespace, epoch = aurora.namespace, aurora.status["directory"]["epoch"]
    store = {
        "apiVersion": "agentworld.dev/v1alpha1",
        "kind": "Validator",
        "metadata": {"name": "store"},
        "spec": {"world": "aurora", "roles": ["storage"]},
    }
    namespace.apply(store)
    aurora.wait("it serves", lambda: namespace.status("awv", "store").get("phase") == "Serving")
    asyncio.run(act(aurora.gateway_url()))
    aurora.wait("it has the new blocks", lambda: in_sync(aurora.node("store")))
    holders = len(aurora.validators())
    aurora.wait("it counts as a holder", lambda: aurora.status["storage"]["holders"] >= holders)
    assert aurora.status["directory"]["epoch"] == epoch

    namespace.kubectl("delete", "awv", "store", "--timeout=180s")
    aurora.wait("its pod is gone", lambda: "store" not in aurora.validators())
    aurora.wait_ready()


async def grow(url: str, height: int) -> None:
    """Submit actions until the world reaches ``height``. Two clients run, so that an action is always pending."""

    async def work() -> None:
        while await height_at(url) < height:
            await act(url, 50)

    await asyncio.gather(work(), work())


@pytest.mark.long
def test_fifth_validator_of_a_long_world_starts_from_a_snapshot_and_votes(namespace, capsys):
    # Build the chain with one validator, which is several times faster than four that share this machine's CPUs.
    pace = {"blockInterval": "10ms", "maxActions": 1}
    namespace.apply(world("long", validators={"replicas": 1}, gateway={"replicas": 0}, consensus=pace))
    long = RunningWorld(namespace, "long")
    long.wait_ready()
    url, began = long.urls()["long-0"], time.monotonic()
    asyncio.run(grow(url, BLOCKS))
    grown = time.monotonic() - began

    def has_full_history(pod: str) -> bool:
        node = long.node(pod)
        return in_sync(node) and node["storage"]["missing"] == 0

    namespace.kubectl("scale", "aw/long", "--replicas=4")
    long.wait("four vote", lambda: long.status["validators"].get("summary") == "4/4")
    long.wait(
        "they have the history",
        lambda: all(map(has_full_history, long.validators())),
        seconds=TIMEOUT_SECONDS + BLOCKS / 10,
    )

    def has_voted() -> bool:
        if not long.node("long-4").get("signing", {}).get("voting"):
            return False
        asyncio.run(act(url))  # create a block to vote on
        return metrics(long.urls()["long-4"]).get("agentworld_votes_signed_total", 0) > 0

    namespace.kubectl("scale", "aw/long", "--replicas=5")
    took = long.wait("the fifth votes", has_voted)
    first = re.search(r"ledger .*snapshot at height (\d+)", namespace.kubectl("logs", "long-4"))
    assert first is not None, "it has executed the world from block 1 on"
    assert int(first.group(1)) > BLOCKS - NEW_WORLD.snapshot_interval
    long.wait("one root", lambda: len({asyncio.run(root_at(url)) for url in long.urls().values()}) == 1)
    with capsys.disabled():
        print(f" {BLOCKS} blocks in {grown:.0f} s; a fifth validator votes after {took:.1f} s ", end="")


class KeyHolders:
    """Administrators who keep governance keys outside the cluster and run the commands of the manual."""

    def __init__(self, namespace: Namespace, folder: Path):
        self._folder = folder
        page = (REPOSITORY / "docs/operations/key-rotation.md").read_text()
        self._blocks = [textwrap.dedent(block) for block in re.findall(r"```sh\n(.*?)```", page, re.DOTALL)]
        kubectl = folder / "bin/kubectl"
        kubectl.parent.mkdir()
        command = shlex.join([*namespace.cluster.kubectl_command, "-n", namespace.name])
        # kubectl accepts no option before the name of a plugin. The plugin calls this script in turn.
        plugin = '[ "$1" = agentworld ] && shift && exec kubectl-agentworld "$@"'
        kubectl.write_text(f'#!/bin/sh\n{plugin}\nexec {command} "$@"\n')
        kubectl.chmod(0o755)
        path = f"{kubectl.parent}:{Path(sys.executable).parent}:{os.environ['PATH']}"
        self._environment = {**os.environ, "PATH": path}

    def documented(self, command: str) -> str:
        """Return the first shell block of the page that contains ``command``."""
        return next(block for block in self._blocks if command in block)

    def run_script(self, script: str) -> None:
        """Run a bash script, and assert that it succeeds."""
        command = ["bash", "-euo", "pipefail", "-c", script]
        done = subprocess.run(
            command, cwd=self._folder, env=self._environment, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, f"{script}\n{done.stdout}\n{done.stderr}"

    def key(self, name: str) -> Ed25519Signer:
        """Return an administrator's key, generating it on first use."""
        if not (self._folder / f"{name}.pem").exists():
            self.run_script(f"agentworld keys generate {name}.pem")
        return keys.load(self._folder / f"{name}.pem")


def governance_key(name: str, public_key: bytes, **spec: object) -> Body:
    """Return the manifest of a governance key whose private key is not in the cluster."""
    known = {"world": "aurora", "purpose": "Governance", "publicKey": public_key.hex()}
    return {
        "apiVersion": "agentworld.dev/v1alpha1",
        "kind": "MembershipKey",
        "metadata": {"name": name},
        "spec": {**known, **spec},
    }


def missing_signatures(aurora: RunningWorld) -> str:
    """Return the World's message about missing signatures without its remedy, or "" if none are missing."""
    row = aurora.namespace.condition("aw", "aurora", "Degraded")
    return row["message"].partition(". Next: ")[0] if row.get("reason") == "SignaturesMissing" else ""


@pytest.mark.long
def test_two_of_three_offline_governance_keys_sign_genesis_directory_and_revocation(namespace, tmp_path):
    holders, names = KeyHolders(namespace, tmp_path), ("ada", "bob", "eve")
    governance = {"keys": list(names), "threshold": 2}
    members = [governance_key(name, holders.key(name).public_key) for name in names]
    namespace.apply(*members, world("aurora", validators={"replicas": 1}, governance=governance))
    aurora = RunningWorld(namespace, "aurora")
    aurora.wait("the genesis waits", lambda: "2 more of" in missing_signatures(aurora))
    in_place = holders.documented("kubectl patch configmap aurora-unsigned")
    for name in names:
        before = missing_signatures(aurora)
        holders.run_script(in_place.replace("directory-2", "genesis").replace("ada.pem", f"{name}.pem"))
        aurora.wait("the signature counts", lambda before=before: missing_signatures(aurora) != before)
    aurora.wait_ready()

    # Rotate eve's key. The other two sign separate copies of the directory, which are submitted together.
    namespace.apply(governance_key("eve", holders.key("new").public_key, generation=2))
    aurora.wait("the directory waits", lambda: "directory epoch 2" in missing_signatures(aurora))
    take, apart = in_place.splitlines()[0], holders.documented("governance submit directory-2.cbor copy.cbor")
    apart = apart.replace("eve", "bob")
    holders.run_script(f"{take}\ncp directory-2.cbor copy.cbor\n{apart}")
    aurora.wait("it is in force", lambda: aurora.status["directory"]["epoch"] == 2)

    # The new key is valid: it co-signs the revocation of the old one.
    old = holders.key("eve").key_id
    holders.run_script(holders.documented("governance prepare revoke").replace("KEY_ID", old).replace("ada", "new"))
    aurora.wait("it is revoked", lambda: aurora.node("aurora-0").get("revocations", {}).get("key_ids") == [old])
    private = [item["metadata"]["name"] for item in namespace.find("secrets") if "private.pem" in item["data"]]
    assert private == ["aurora-0-g1"]
