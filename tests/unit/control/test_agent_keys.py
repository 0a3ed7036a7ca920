"""AgentKeys are brought into effect through the governance of a real node."""

import asyncio
import itertools
import json
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from agentworld_client import keys
from agentworld_client.governance.client import commit, read_record
from agentworld_control.agent_keys import assign, plan
from agentworld_control.agent_keys.assign import KeyAssigner
from agentworld_control.agent_keys.requests import build_request
from agentworld_control.agent_keys.status import local_status
from agentworld_control.proposals.status import Blocked
from agentworld_core.manifests.resources import parse_manifest
from agentworld_core.world.agent_keys import AGENT_REKEY, KeyRecord, rekey_payload
from agentworld_core.world.state import AgentRecord
from tests.unit.cli.test_cli import invoke
from tests.unit.control.test_module_deployment import FIRST, PATCH, ControlPlane, World, world
from tests.unit.core.manifests.samples import manifest
from tests.unit.node.material import agent, signer

__all__ = ["world"]

BAN = None
NEW, OTHER = signer("new").public_key, signer("other").public_key


class Party:
    """A control plane with its governance keys, its AgentKeys and their statuses."""

    def __init__(self, world: World, names: Sequence[str] = ("gov",), **wanted: bytes | None):
        self.world, self.names, self.wanted = world, names, wanted
        self.annotations: dict[str, str] = {}
        self.world_spec: dict[str, Any] = {}
        self.statuses: dict[str, dict[str, Any]] = {}
        self._assigner = KeyAssigner()

    async def step(self) -> dict[str, str]:
        """Run one pass, and return the reason of each AgentKey."""
        requests = []
        for name, key in self.wanted.items():
            change = {"banned": True} if key is None else {"publicKey": key.hex()}
            document = manifest("AgentKey", name, {"world": "aurora", "agentId": name, **change})
            document["metadata"]["annotations"] = self.annotations
            requests.append(build_request(parse_manifest(document), self.statuses.get(name, {})))
        resource = parse_manifest(manifest("World", "aurora", self.world_spec))
        signers = [*map(signer, self.names)]
        result = await self._assigner.assign(self.world.client, requests, signers=signers, world=resource)
        for request in requests:
            outcome = result if isinstance(result, Blocked) else result.changes[request.agent_id]
            previous = self.statuses.get(request.agent_id, {})
            self.statuses[request.agent_id] = local_status(outcome, request, previous=previous, now_ms=0)
        return {name: self.statuses[name]["conditions"][0]["reason"] for name in self.wanted}

    async def reaches(self, **expected: str) -> None:
        """Check that one pass reaches a state, and that another pass signs nothing."""
        assert await self.step() == expected, self.statuses
        before = await self.world.client.state_entries("nonce/"), dict(self.statuses)
        await self.step()
        assert (await self.world.client.state_entries("nonce/"), self.statuses) == before

    def message(self, name: str = "ada") -> str:
        return self.statuses[name]["conditions"][0]["message"]

    def true_conditions(self, name: str = "ada") -> list[str]:
        return [row["type"] for row in self.statuses[name]["conditions"] if row["status"] == "True"]


async def test_a_key_is_assigned_then_banned_and_assigned_again(world):
    await world.person("ada")
    party = Party(world)
    for proposal, (key, reason) in enumerate([(NEW, "KeyAssigned"), (BAN, "AgentBanned"), (NEW, "KeyAssigned")], 1):
        party.wanted = {"ada": key}
        await party.reaches(ada=reason)
        status, height = party.statuses["ada"], (await world.client.table("proposal.applied"))[-1]["height"]
        assert (status["sinceHeight"], status["proposal"], status["registered"]) == (height, proposal, True)
        assert party.message().endswith(f"at height {height}")
        assert party.true_conditions() == ["Ready"]
        assert await read_record(world.client, KeyRecord, "ada") == KeyRecord(key or b"", height=height)
    party.wanted = {}
    await party.reaches()
    assert await world.proposals() == ["applied"] * 3


async def test_the_agent_may_replace_an_assigned_key_even_if_the_status_is_lost(world):
    await world.person("ada")
    await Party(world, ada=NEW).reaches(ada="KeyAssigned")
    height, ada = world.node.height, agent("new")
    ada.actor_id = "ada"
    payload = rekey_payload(ada.world_id, "ada", old_public_key=NEW, new_signer=signer("other"))
    assert (await commit(world.client, ada.act(AGENT_REKEY, payload)))["ok"]
    party = Party(world, ada=NEW)
    await party.reaches(ada="KeyAssigned")
    assert party.message() == f"the key was assigned to ada at height {height}, and the agent has replaced it since"
    assert (await read_record(world.client, AgentRecord, "ada")).public_key == OTHER


async def test_an_id_that_never_registered_is_pointed_out(world):
    party = Party(world, adda=BAN, bobb=NEW)
    await party.reaches(adda="AgentBanned", bobb="KeyAssigned")
    for name, status in party.statuses.items():
        assert (status["registered"], "check spec.agentId" in party.message(name)) == (False, True)


async def test_a_later_proposal_is_kept_until_the_annotation_changes(world):
    party = Party(world, ada=NEW)
    party.annotations = {"agentworld.dev/reapply": "1"}
    await party.reaches(ada="KeyAssigned")
    await world.enact({"agent_keys": {"ada": None}})
    party.annotations = {}
    await party.reaches(ada="Drifted")
    assert "a later proposal has banned ada" in party.message()
    assert party.true_conditions() == ["Stalled"]
    party.annotations = {"agentworld.dev/reapply": "2"}
    await party.reaches(ada="KeyAssigned")


@pytest.mark.parametrize("earlier", [PATCH, {"agent_keys": {"ada": OTHER}}], ids=["no key", "earlier key"])
async def test_a_restore_to_an_earlier_height_is_not_drift(world, tmp_path, earlier):
    (tmp_path / "restored").mkdir()
    restored = World(tmp_path / "restored", ())
    await restored.start()
    try:
        for each in (world, restored):
            await each.enact(earlier)
        party = Party(world, ada=BAN)
        await party.reaches(ada="AgentBanned")
        for name in ("bob", "cy"):  # proposals that are applied before the control plane returns
            await restored.enact({"agent_keys": {name: None}})
        party.world = restored
        await party.reaches(ada="AgentBanned")
    finally:
        await restored.stop()


async def test_a_hundred_changes_share_two_proposals_beside_a_deployment(world):
    party = Party(world, **{f"a{number}": NEW if number < 99 else BAN for number in range(100)})
    reasons, deployment = await asyncio.gather(party.step(), ControlPlane(world).step(FIRST))
    assert (set(reasons.values()), deployment.reason) == ({"KeyAssigned", "AgentBanned"}, "Active")
    assert (await world.proposals()).count("applied") == 3
    assert party.statuses["a99"]["sinceHeight"] < party.statuses["a98"]["sinceHeight"], "a ban comes first"


async def test_a_ban_that_another_signer_applies_during_a_pass_is_seen(world, monkeypatch):
    party = Party(world, **{f"a{number:03}": BAN for number in range(130)})
    read_governance, rounds = assign.read_governance, itertools.count()

    async def interfere(client: Any) -> Any:
        if next(rounds) == 2:
            await world.enact({"agent_keys": {"a128": None, "a129": None}})
        return await read_governance(client)

    monkeypatch.setattr(assign, "read_governance", interfere)
    await party.reaches(**dict.fromkeys(party.wanted, "AgentBanned"))
    assert await world.proposals() == ["applied"] * 3


async def test_keys_beyond_the_next_proposal_say_that_signatures_are_missing(world, monkeypatch):
    monkeypatch.setattr(plan, "MAX_OWN_PROPOSALS", 1)
    await world.set_governance("gov", "two", threshold=2)
    party = Party(world, **{f"a{number:03}": BAN for number in range(130)})
    await party.reaches(**dict.fromkeys(party.wanted, "SignaturesMissing"))


async def test_a_refused_key_does_not_hold_up_the_other_changes(world):
    party = Party(world, ada=signer("gov").public_key, bob=BAN)
    await party.reaches(ada="DryRunFailed", bob="AgentBanned")
    assert "is a governance key" in party.message()
    party.wanted["ada"] = NEW
    await party.reaches(ada="KeyAssigned", bob="AgentBanned")
    assert set(await world.proposals()) == {"applied", "rejected"}


async def run_commands(world: World, message: str, key: Path) -> None:
    for command in message.partition("gateway: ")[2].split(" && "):
        program, *words = shlex.split(command.replace("KEY.pem", str(key)))
        if program == "echo":
            text, _, name = words
            (key.parent / name).write_text(text)
            continue
        words = [str(key.parent / word) if word.endswith(".json") else word for word in words]
        result = await asyncio.to_thread(invoke, *words, "--gateway", world.node.url)
        assert result.exit_code == 0, result.output


@pytest.mark.parametrize(("key", "reason"), [(BAN, "AgentBanned"), (NEW, "KeyAssigned")], ids=["ban", "key"])
async def test_the_commands_in_the_status_work_with_an_offline_key(world, tmp_path, key, reason):
    keys.save(signer("gov"), tmp_path / "gov.pem")
    party = Party(world, (), ada=key)
    for _ in ("create", "approve"):
        await party.reaches(ada="SignaturesMissing")
        await run_commands(world, party.message(), tmp_path / "gov.pem")
    await party.reaches(ada=reason)
    assert party.statuses["ada"]["sinceHeight"] == world.node.height


async def test_the_missing_signer_can_approve_or_reject(world, tmp_path):
    await world.set_governance("gov", "two", threshold=2)
    keys.save(signer("two"), tmp_path / "two.pem")
    party = Party(world, ada=BAN)
    await party.reaches(ada="SignaturesMissing")
    assert party.statuses["ada"]["missingSignatures"] == [signer("two").key_id]
    assert party.true_conditions() == ["Reconciling"]
    await (await world.person("two")).reject(1, "ask her first")
    await party.reaches(ada="ProposalRejected")
    assert "ask her first" in party.message()
    party.annotations = {"agentworld.dev/reapply": "1"}
    await party.reaches(ada="SignaturesMissing")
    await run_commands(world, party.message(), tmp_path / "two.pem")
    await party.reaches(ada="AgentBanned")


async def test_parties_apply_only_the_changes_that_all_of_them_want(world):
    await world.set_governance("gov", "two", threshold=2)
    first, second = Party(world, ada=BAN, bob=NEW, cy=BAN), Party(world, ("two",), ada=BAN, bob=OTHER)
    for party in (first, second, first, second, first):
        await party.step()
    await first.reaches(ada="AgentBanned", bob="SignaturesMissing", cy="SignaturesMissing")
    await second.reaches(ada="AgentBanned", bob="SignaturesMissing")
    assert await read_record(world.client, KeyRecord, "bob") is None


async def test_a_wanted_ban_is_not_signed_together_with_another_change(world):
    await world.set_governance("gov", "two", threshold=2)
    await (await world.person()).propose({"agent_keys": {"ada": BAN}, **PATCH})
    await Party(world, ("two",), ada=BAN).step()
    assert (await world.proposals())[0] == "proposed"


async def test_deleting_a_resource_withdraws_its_proposal_and_its_approval(world):
    await world.set_governance("gov", "two", "three", threshold=3)
    for party in (Party(world, ada=BAN), Party(world, ("two",), ada=BAN)):
        await party.reaches(ada="SignaturesMissing")
    await Party(world, ("three",)).reaches()
    assert await world.proposals() == ["shadowed"]
    await Party(world, ("two",)).reaches()
    await Party(world, ada=BAN).reaches(ada="SignaturesMissing")
    await Party(world).reaches()
    assert await world.proposals() == ["rejected", "rejected"]


async def test_waiting_changes_leave_room_for_other_proposals(world, monkeypatch):
    monkeypatch.setattr(plan, "MAX_OWN_PROPOSALS", 2)
    await world.set_governance("gov", "two", threshold=2)
    party = Party(world)
    for name in ("ada", "bob", "cy", "dan"):
        party.wanted[name] = BAN
        await party.reaches(**dict.fromkeys(party.wanted, "SignaturesMissing"))
    assert (await world.proposals()).count("shadowed") == 2
    assert [status["proposal"] for status in party.statuses.values()] == [1, 4, 4, 4]


async def test_too_many_open_proposals_are_reported(world):
    person = await world.fill_with_proposals()
    party = Party(world, ada=BAN)
    await party.reaches(ada="DeploymentRefused")
    assert "`agentworld proposal reject`" in party.message()
    await person.reject(1, "old")
    await party.reaches(ada="AgentBanned")


async def test_an_old_protocol_version_names_the_upgrade(tmp_path):
    old = World(tmp_path, (), rules=4)
    await old.start()
    try:
        party = Party(old, ada=BAN)
        await party.reaches(ada="ProtocolTooOld")
        assert "spec.governance.rules of the World to 5" in party.message()
        assert party.true_conditions() == ["Stalled"]
        party.world_spec = {"governance": {"rules": 5}}
        await party.reaches(ada="WorldNotReady")
        assert party.true_conditions() == ["Reconciling"]
    finally:
        await old.stop()


async def test_a_former_key_is_a_warning_until_it_is_replaced(world):
    await world.person("ada")
    party = Party(world)
    for key, conditions in ((NEW, []), (signer("ada").public_key, ["KeyReused"]), (OTHER, [])):
        party.wanted["ada"] = key
        await party.reaches(ada="KeyAssigned")
        assert party.true_conditions() == ["Ready", *conditions]


async def test_the_warning_of_a_former_key_outlasts_a_reapply_until_the_agent_replaces_it(world):
    await world.person("ada")
    await Party(world, ada=NEW).step()
    party, ada = Party(world, ada=signer("ada").public_key), agent("ada")
    await party.step()
    party.annotations = {"agentworld.dev/reapply": "1"}
    await party.reaches(ada="KeyAssigned")
    assert party.true_conditions() == ["Ready", "KeyReused"]

    ada.nonce = 2**60  # above the nonce of the registration
    payload = rekey_payload(ada.world_id, "ada", old_public_key=signer("ada").public_key, new_signer=signer("other"))
    assert (await commit(world.client, ada.act(AGENT_REKEY, payload)))["ok"]
    await party.reaches(ada="KeyAssigned")
    assert party.true_conditions() == ["Ready"]


async def test_inspect_shows_a_ban_but_not_a_reserved_id(world):
    await world.person("ada")

    async def inspect(*words: object) -> Any:
        return await asyncio.to_thread(invoke, "inspect", "agent", *words, "--gateway", world.node.url)

    height = world.node.height
    await Party(world, ada=BAN, bob=NEW).reaches(ada="AgentBanned", bob="KeyAssigned")
    assert "banned yes" in " ".join((await inspect("ada")).stdout.split())
    assert json.loads((await inspect("ada", "-o", "json")).stdout)["banned"] is True
    assert json.loads((await inspect("ada", "--height", height, "-o", "json")).stdout)["banned"] is False
    assert "there is no agent bob" in (await inspect("bob")).stderr
