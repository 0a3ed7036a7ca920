"""The text that the CLI shows for a local world."""

import dataclasses
import json

import pytest
from rich.console import Console

from agentworld_cli.kubectl.status import build_world_state
from agentworld_cli.world_view import observe_command, print_world, world_table
from agentworld_core.access import AccessPolicy
from agentworld_core.hashing import content_id
from agentworld_core.ids import peer_id_of
from agentworld_supervisor.status import NodeState, WorldState

pytestmark = pytest.mark.quick


NAMES = ("ada-0", "ada-1", "ada-2", "bo-0")


@pytest.mark.parametrize("runs", NAMES[:3])
def test_observe_command_uses_a_running_local_node_as_peer(tmp_path, runs):
    ids = [peer_id_of(bytes.fromhex(content_id(name.encode()))) for name in NAMES]
    rows = [{"node_id": name, "peer_id": id_, "addresses": [f"{name}:1"]} for name, id_ in zip(NAMES, ids, strict=True)]
    (tmp_path / "peers.json").write_text(json.dumps(rows))
    down = iter(("Suspended", "Failed"))
    nodes = [
        NodeState(name=name, node_id=name, kind="validator", phase="Lagging" if name == runs else next(down))
        for name in NAMES[:3]
    ]
    state = WorldState(world="ada", world_id="w", genesis_hash="ab", gateway="", data=str(tmp_path), nodes=tuple(nodes))
    assert observe_command(state).endswith(f"--peer {runs}:1")

    closed = dataclasses.replace(state, access={"peers": "Members"})
    assert observe_command(closed) == ""
    (tmp_path / "access").mkdir()
    policy = AccessPolicy(internal_key="a" * 64, peers="Members", allowed_peers=(ids[3],))
    (tmp_path / "access/access.json").write_text(policy.to_json())
    assert observe_command(closed).endswith(f"--peer {runs}:1 --identity-file observer.pem")


def test_an_unknown_height_is_not_shown_as_zero(capsys):
    gateway = {"metadata": {"name": "gw", "labels": {"app.kubernetes.io/component": "gateway"}}}
    validator = {"kind": "Validator", "metadata": {"name": "ada-0"}, "spec": {}, "status": {"directoryEpoch": 1}}
    state = build_world_state({"metadata": {"name": "ada"}, "spec": {}}, [validator], [gateway])
    Console(width=200, color_system=None).print(world_table(state))
    rows = {words[0]: words[3:5] for words in map(str.split, capsys.readouterr().out.splitlines()) if words}
    assert (rows["ada-0"], rows["gw"]) == (["0", "0"], ["-", "-"])


def test_validators_are_listed_by_engine(capsys):
    engines = ("wasmtime 51.0.0 on x86_64", "wasmtime 51.0.0 on aarch64", "wasmtime 51.0.0 on x86_64", "")
    validators = [
        {"kind": "Validator", "metadata": {"name": name}, "spec": {}, "status": {"engine": engine}}
        for name, engine in zip(NAMES, engines, strict=True)
    ]
    print_world(build_world_state({"metadata": {"name": "ada"}, "spec": {}}, validators, []))
    assert [line for line in capsys.readouterr().out.splitlines() if line.startswith("engine")] == [
        "engine wasmtime 51.0.0 on x86_64: ada-0, ada-2",
        "engine wasmtime 51.0.0 on aarch64: ada-1",
        "engine not reported: bo-0",
    ]
