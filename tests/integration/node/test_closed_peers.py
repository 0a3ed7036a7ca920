"""Node processes with ``peers: Members``: gateways, an external observer, a replaced internal key, and two parties."""

import dataclasses
import functools
import json
from collections.abc import Sequence

import pytest

from agentworld_core.access import AccessPolicy
from agentworld_core.codec import encode
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.membership.directory import key_entry
from agentworld_core.membership.parties import with_party_labels
from agentworld_core.signing import add_signature
from agentworld_node.sync import outage
from agentworld_supervisor.ports import free_port
from agentworld_util.files import write_atomically
from tests.integration.delays import build_environment
from tests.integration.node.cluster_of_nodes import Cluster, NodeProcess, cluster, run_cli
from tests.unit.node.material import PARAMETERS, WORLD, Material, member, peer_id, registrations, signer
from tests.waiting import until

pytestmark = pytest.mark.integration

LEASELESS = dataclasses.replace(PARAMETERS, leaseless=True)
KEY, OTHER_KEY = "a" * 64, "b" * 64
REFUSED = 'agentworld_network_total{name="connections_refused"}'


def protect(node: NodeProcess, key: str = KEY, *, allowed: Sequence[str] = ()) -> None:
    """Write a node's access file, and make the node start with it."""
    path = node.log.with_suffix(".access.json")
    if not path.exists():
        command = (*node.command(), "--access-file", str(path), "--internal-port", str(free_port()))
        node.command = lambda: command
    write_atomically(
        path, AccessPolicy(internal_key=key, peers="Members", allowed_peers=tuple(allowed)).to_json().encode()
    )


def list_only_validators(world: Cluster) -> None:
    """Write the peers file as on Kubernetes, where the identities of gateways are not known."""
    world.material.write_peers({name: world[name].p2p_port for name in world.material.validators})


async def wait_until_refused(node: NodeProcess) -> None:
    async def names_the_remedy() -> bool:
        return f"add peer id {peer_id(node.name)} to spec.network.allowedPeers" in (await node.get("/readyz"))[1]

    await until(names_the_remedy, f"{node.name} reports that it is refused")


async def test_a_closed_world_admits_its_gateway_and_a_listed_observer(tmp_path, shorten):
    material = Material(tmp_path, validators=["v0"], others=["g0"], parameters=LEASELESS)
    material.write_settings({"network": {"libp2p": True}})
    _, actions = registrations(2)
    async with cluster(material) as world:
        validator, gateway, key_file = world["v0"], world["g0"], str(tmp_path / "observer.pem")
        list_only_validators(world)
        protect(validator)
        protect(gateway)
        gateway.variables = build_environment({outage: {"GRACE_MS": 1000}}, shorten)
        await world.start()
        await world.commit("g0", actions[:1])

        observe = ["observe", "--world", WORLD, "--genesis-hash", genesis_hash(material.genesis), "--once"]
        observe += ["--peer", f"127.0.0.1:{validator.p2p_port}"]
        code, _, error = await run_cli(*observe)
        assert (code, "refused by its peers" in error, "--identity-file" in error) == (1, True, True), error
        assert await validator.metric(REFUSED) > 0
        assert "refused peer 12D3" in validator.log.read_text()

        observer_id = json.loads((await run_cli("keys", "generate", key_file, "-o", "json"))[1])["peer_id"]
        protect(validator, OTHER_KEY, allowed=[observer_id])
        await wait_until_refused(gateway)
        observe += ["--identity-file", key_file, "--node-data", str(tmp_path / "observer"), "-o", "json"]
        code, report, error = await run_cli(*observe)
        assert code == 0, error
        assert json.loads(report)["head"]["height"] >= 1

        protect(validator, OTHER_KEY)
        protect(gateway, OTHER_KEY)
        await world.ready()
        await world.commit("g0", actions[1:])
        revision = AccessPolicy(internal_key=OTHER_KEY, peers="Members").revision
        await until(lambda: revision in validator.log.read_text(), "the observer is no longer listed")
        code, report, error = await run_cli(*observe)
        assert (code, f"add peer id {observer_id}" in report + error) == (1, True), report + error


def share_between_parties(material: Material) -> None:
    """Replace the genesis with one in which each validator is a party with its own governance key."""
    governors = [signer(f"gov-{name}") for name in material.validators]
    members = tuple(
        with_party_labels(member(name), governance=governor.key_id, address="")
        for name, governor in zip(material.validators, governors, strict=True)
    )
    keys = sorted((key_entry(governor.public_key, 1) for governor in governors), key=lambda key: key.key_id)
    directory = dataclasses.replace(
        material.genesis.directory, members=members, governance=tuple(keys), governance_threshold=2, signatures=()
    )
    directory = functools.reduce(add_signature, governors, directory)
    genesis = dataclasses.replace(material.genesis, directory=directory, signatures=())
    material.genesis = functools.reduce(add_signature, governors, genesis)
    material.genesis_file.write_bytes(encode(material.genesis))


async def test_a_gateway_serves_a_shared_world_through_its_own_validator(tmp_path):
    material = Material(tmp_path, validators=["ada-0", "bob-0"], others=["ada-gateway"], parameters=LEASELESS)
    share_between_parties(material)
    async with cluster(material) as world:
        list_only_validators(world)
        for name, node in world.nodes.items():
            protect(node, KEY if name.startswith("ada") else OTHER_KEY)
        await world.start()
        for action in registrations(4)[1]:  # the parties take turns to propose
            await world.commit("ada-gateway", [action])
        await world.same_head()

        async def sees_both_parties() -> bool:
            members = (await world["ada-gateway"].status())["members"]
            seen = [(item["node_id"], item["connected"], item["in_step"]) for item in members]
            return seen == [("ada-0", True, True), ("bob-0", False, True)]

        await until(sees_both_parties, "the gateway gets the other party's heads through its own validator")
        assert await world["bob-0"].metric(REFUSED) > 0
        assert await world["ada-0"].metric(REFUSED) == 0
