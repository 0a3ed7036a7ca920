"""The operator revokes the tokens of single players."""

from agentworld_client.nodes.status import UnrecordedBan
from agentworld_operator.resources.objects import to_base64
from tests.unit.operator.harness import running
from tests.unit.operator.test_access import APPLIED, condition, entry, policy_of
from tests.unit.operator.test_players import with_players


def request(harness, text):
    harness.kube.merge("Secret", "aurora-tickets", {"data": {"revoke": to_base64(text.encode())}})


async def test_a_request_runs_once_and_outlasts_the_loss_of_either_secret_and_an_old_manifest():
    harness = await running(1, **with_players({}))
    request(harness, "Ada!")
    await harness.settle()
    assert (condition(harness), policy_of(harness).revocations) == (("False", "TokenUnusable"), None)

    request(harness, "ada, bob\n")
    await harness.once()
    record = policy_of(harness).revocations
    assert {row.agent for row in record.agents} == {"ada", "bob"}
    assert "revocationSerial" not in harness.world["access"]["players"], "no node has confirmed it"
    await harness.settle()
    assert (condition(harness), harness.world["access"]["players"]["revocationSerial"]) == (APPLIED, record.serial)

    for name in ("aurora-access", "aurora-tickets"):
        harness.kube.remove("Secret", name)
        await harness.settle()
    for players in (None, {}):
        await harness.edit(**with_players(players))
    assert {node.access.revocations for node in harness.nodes.nodes.values()} == {record}
    assert entry(harness, "aurora-tickets", "revocations").encode() == record.encode()


async def test_a_ban_that_nodes_report_revokes_once():
    harness = await running(1, **with_players({}))
    await harness.settle()
    assert not await harness.needs_reconcile()
    harness.nodes.bans = (UnrecordedBan(ban_id="0a", agent_ids=("ada",)), UnrecordedBan(ban_id="x" * 99))
    assert await harness.needs_reconcile()
    await harness.once()
    record = policy_of(harness).revocations
    assert (record.bans, [row.agent for row in record.agents]) == (("0a",), ["ada"])
    await harness.settle()
    assert policy_of(harness).revocations == record
