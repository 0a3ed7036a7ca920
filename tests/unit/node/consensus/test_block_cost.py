"""The messages and disk syncs of a block in a quiet world."""

from agentworld_core.ids import topic
from agentworld_node.gateway import own_actions
from agentworld_node.storage.votes_file import VotesFile
from tests.unit.node.material import Material, agent
from tests.unit.node.running import memory_world
from tests.waiting import eventually


async def test_a_quiet_block_needs_one_copy_of_an_action_and_one_sync_for_the_proposal(tmp_path, monkeypatch):
    monkeypatch.setattr(own_actions, "LEADER_FIRST_SECONDS", 600)
    monkeypatch.setattr("agentworld_node.gateway.gateway.REPEAT_SECONDS", 600)
    ada, transactions, heard, put = agent("ada"), [], [], VotesFile.put

    def record(file, *signed):
        transactions.append([item.kind for item in signed])
        put(file, *signed)

    async with memory_world(Material(tmp_path, validators=["v0", "v1", "v2", "v3"])) as world:
        await eventually(
            lambda: world.leader() and all(one.node.health.not_ready() is None for one in world.nodes.values())
        )
        leader = world.leader()
        follower = next(name for name in world.nodes if name != leader)
        await world.commit(follower, [ada.act("agent.register", {"position": [0, 0]})])
        await world.height(1)
        await eventually(lambda: world.nodes[follower].node.leader()[0] == leader)
        monkeypatch.setattr(VotesFile, "put", record)
        for name, one in world.nodes.items():
            one.network.subscribe(topic("aurora", "action"), lambda _peer, _data, name=name: heard.append(name))
        await world.commit(follower, [ada.act("agent.move", {"to": [1, 1]})])
        await world.height(2)
    assert heard == [leader]
    assert transactions[0] == ["proposal", "vote"]
