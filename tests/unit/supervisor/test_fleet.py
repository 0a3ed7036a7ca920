"""Port allocation for local nodes, including the entry port that clients use."""

import json

import pytest

from agentworld_supervisor.supervisor import Supervisor
from agentworld_supervisor.world_dir import last_port
from tests.unit.supervisor.fakes import OneMachine, declared, resource, settled_machine, world

GATEWAY = {"replicas": 1}
READER = resource("Validator", "a-reader", world="aurora", roles=["executor"])


def ports(machine: OneMachine) -> list[int]:
    configs = machine.home.node_configs()
    return [port for config in configs for port in (config.http_port, config.p2p_port)]


async def test_added_nodes_do_not_take_the_port_of_a_running_node(tmp_path):
    machine = await settled_machine(tmp_path, world(1))
    address = machine.fleet.gateway_url
    machine.edit(world(1, gateway=GATEWAY), READER)
    state = await machine.settle()
    assert [node.node_id for node in state.nodes if node.url == address] == ["aurora-0"]
    assert (state.gateway, len(set(ports(machine)))) == (address, 6)
    assert "stop aurora-0" not in machine.fleet.history


@pytest.mark.parametrize("manifest", [world(1, gateway=GATEWAY), world(1)], ids=["a gateway", "a validator"])
async def test_the_entry_port_moves_to_another_node_when_its_node_is_removed(tmp_path, manifest):
    machine = await settled_machine(tmp_path, manifest, READER)
    address = machine.fleet.gateway_url
    machine.edit(world(1))
    state = await machine.settle()
    assert [node.url for node in state.nodes].count(address) == 1
    assert state.gateway == address


async def test_a_world_keeps_its_address_across_a_restart(tmp_path):
    machine = await settled_machine(tmp_path, world(1))
    machine.edit(world(1, gateway=GATEWAY))
    address = (await machine.settle()).gateway
    for port in (None, 0):
        fleet = Supervisor(tmp_path, port=port)._create_fleet(machine.declared)
        fleet.configure(machine.declared.topology(), machine.declared.topology().nodes)
        assert fleet.gateway_url == address
        assert fleet.process("aurora-gateway-0") is None
        gateway = machine.home.node_config("aurora-gateway-0")
        assert gateway is not None
        assert address.endswith(f":{gateway.http_port}"), "at a start the gateway gets the port"


def test_a_duplicate_port_from_an_earlier_release_is_reassigned(tmp_path):
    machine = OneMachine(tmp_path, declared(world(1, gateway=GATEWAY)))
    for node_id in ("aurora-0", "aurora-gateway-0"):
        path = machine.home.node_folder(node_id) / "config.json"
        path.write_text(json.dumps(json.loads(path.read_text()) | {"http_port": 21990}))
    (tmp_path / "gateway.json").unlink()
    assert last_port(tmp_path, "aurora") == 21990
    machine.restart()
    assert len(set(ports(machine))) == 4
