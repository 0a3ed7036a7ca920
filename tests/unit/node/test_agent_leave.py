"""The ``agent.leave`` action, submitted to a running node from Python and from JavaScript."""

import pytest

from agentworld_client.agent import connect
from agentworld_client.errors import ActionNotTaken
from agentworld_client.submit import submit_all
from tests.prerequisites import needs_nodejs
from tests.unit.core.world.agents import signer
from tests.unit.node.api.test_typescript_client import run

pytestmark = pytest.mark.quick


async def test_action_queued_after_leave_fails_and_a_resubmitted_leave_has_no_effect(node, text_snapshot):
    async with connect(node.url, key=signer("ada"), agent="ada") as ada:
        await ada.register()
        leaving, late = ada.agent.act("agent.leave", {}), ada.agent.act("agent.move", {"to": [1, 1]})
        receipts = await submit_all(ada.client, [leaving, late], wait=True)
        assert [(one["ok"], one["message"]) for one in receipts] == [(True, ""), (False, "ada has left the world")]
        with pytest.raises(ActionNotTaken) as refused:
            await ada.act("agent.move", to=[1, 1])
        assert str(refused.value) == text_snapshot
        assert refused.value.code == "not_found"
        assert (await ada.submit(leaving)).height == receipts[0]["height"]
        await ada.register(5, 5)
        assert (await ada.submit(leaving)).height == receipts[0]["height"]
        assert (await ada.client.value("agent/ada"))["position"] == [5, 5]
        assert len([event async for event in ada.events(1, kind="agent.left", agent="ada", follow=False)]) == 1


@pytest.mark.slow
@pytest.mark.real_time
@needs_nodejs
async def test_javascript_client_leaves_and_proves_the_agent_is_absent(node, tmp_path):
    program = f"""
import {{ Agent, Prover, get, makeKey }} from "agent-world";
const gateway = "{node.url}", status = await get(`${{gateway}}/v1/status`);
const ivy = new Agent({{ gateway, world: status.world_id, id: "ivy", ...(await makeKey()) }});
await ivy.act("agent.register", {{ position: [0, 0] }});
const {{ height }} = await ivy.leave();
console.log((await new Prover(status.genesis_hash, gateway).value("agent/ivy", height)).value);
await ivy.leave().catch((error) => console.log(error.code));
"""
    assert await run(tmp_path, program) == (0, "null\nnot_found\n")
