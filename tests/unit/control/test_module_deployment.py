"""Level-based module deployment, against a real node with the WebAssembly sandbox."""

import asyncio
import contextlib
import dataclasses
import json
import shlex
import shutil
import socket
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from agentworld.modules import engine
from agentworld_cli.dev.leftovers import DEV_AGENT_PREFIX
from agentworld_cli.dev.origins import Origins
from agentworld_cli.dev.session import DevSession
from agentworld_cli.formats import Output
from agentworld_client import keys
from agentworld_client.access.credentials import Credentials, Endpoint
from agentworld_client.agent import ConnectedAgent
from agentworld_client.errors import ActionNotTaken
from agentworld_client.governance.client import Governor, commit_all, read_proposal, read_record
from agentworld_client.governance.disclosure import SecretsDisclosed
from agentworld_control.modules import deploy
from agentworld_control.modules.build import BuiltModule, download_files
from agentworld_control.modules.plan import Deployment
from agentworld_control.modules.status import describe_deployment, module_status
from agentworld_control.proposals import submit
from agentworld_control.proposals.ledger import read_base
from agentworld_control.proposals.status import Blocked
from agentworld_core.hashing import content_id
from agentworld_core.membership.directory import key_entry
from agentworld_core.messages import genesis_module
from agentworld_core.signing import add_signature
from agentworld_core.world.modules import apply
from agentworld_core.world.modules.description import embed_description
from agentworld_core.world.modules.governance import MAX_OPEN_PROPOSALS
from agentworld_core.world.modules.state_records import ProposalCount
from agentworld_core.world.state import MAX_PROTOCOL_VERSION
from agentworld_node.api.guard import Guard
from agentworld_supervisor.module_build import build_source
from agentworld_supervisor.module_files import ModuleFile
from agentworld_supervisor.share_proxy import LINK_ROLES, ShareProxy
from tests.counter import CODE, MANIFEST
from tests.unit.cli.test_cli import invoke
from tests.unit.node.material import PARAMETERS, Material, agent, next_epoch, signer
from tests.unit.node.running import PATIENCE, MemoryWorld
from tests.waiting import eventually

PATCH = {"patch": [{"set": {"path": ["motto"], "value": "hello"}}]}


def counter(edit: int, **manifest: Any) -> BuiltModule:
    """Return the counter module with a custom section that makes its code unique."""
    code = CODE + bytes([0, 3, 1, ord("x"), edit])
    return BuiltModule(code, {**MANIFEST, "wasm_hash": content_id(code), **manifest})


FIRST, SECOND = counter(1), counter(2)


class World:
    """A world of one node, and the actions that people take in it by hand."""

    def __init__(self, folder: Path, modules: Sequence[BuiltModule], *, rules: int = MAX_PROTOCOL_VERSION):
        parameters = dataclasses.replace(PARAMETERS, rules=rules, leaseless=True, snapshot_interval=1000)
        genesis = [genesis_module(module.manifest, module.code) for module in modules]
        self.nodes = MemoryWorld(Material(folder, validators=("v0",), parameters=parameters, modules=genesis))
        self.nodes.sandbox_of = lambda _name: engine()

    async def start(self) -> None:
        (self.node,) = await self.nodes.start()
        self.client = await self.node.client(patience=PATIENCE, credentials=Credentials()).__aenter__()

    async def stop(self) -> None:
        await self.client.close()
        await self.nodes.stop()

    async def person(self, name: str = "gov") -> Governor:
        governor = Governor(self.client, agent(name))
        await governor.register()
        return governor

    async def act(self, name: str, kind: str, /, **payload: Any) -> None:
        await self.person(name)
        await ConnectedAgent(self.client, agent(name)).act(kind, **payload)

    async def enact(self, changes: dict[str, Any]) -> None:
        author, second = await self.person(), agent("gov")
        second.actor_id = "second"
        approver = Governor(self.client, second)
        await approver.register()
        number = await author.propose(changes)
        await author.shadow(number)
        await approver.approve(number)
        await author.apply(number)

    async def set_governance(self, *names: str, threshold: int) -> None:
        entries = [key_entry(signer(name).public_key, 1) for name in names]
        directory = next_epoch(await self.client.directory(), governance=entries, governance_threshold=threshold)
        for name in set(names) - {"gov"}:
            directory = add_signature(directory, signer(name))
        await self.client.publish_directory(directory)
        ledger = self.node.node.ledger
        await eventually(lambda: ledger.chain.directory_at(ledger.height + 1).epoch == directory.epoch)

    async def fill_with_proposals(self) -> Governor:
        """Open as many proposals as the world allows, and return their author."""
        author = agent("gov")
        governor = Governor(self.client, author)
        await governor.register()
        payload = {"base": await read_base(self.client), "changes": PATCH}
        await commit_all(self.client, [author.act("proposal.create", payload) for _ in range(MAX_OPEN_PROPOSALS)])
        return governor

    async def proposals(self) -> list[str]:
        count = await read_record(self.client, ProposalCount) or ProposalCount()
        return [(await read_proposal(self.client, number)).state for number in range(1, count.next)]


class ControlPlane:
    """The caller of the deployment, with its keys and its stored checkpoint."""

    def __init__(self, world: World, names: Sequence[str] = ("gov",)):
        self.world, self.names, self.checkpoint = world, names, ""

    async def save(self, checkpoint: str) -> None:
        assert checkpoint != self.checkpoint
        self.checkpoint = checkpoint

    async def step(self, module: BuiltModule | None, **options: Any) -> Deployment:
        options |= {"signers": [*map(signer, self.names)], "checkpoint": self.checkpoint, "save": self.save}
        if module is None:
            return await deploy.deactivate_module(self.world.client, "counter", **options)
        return await deploy.deploy_module(self.world.client, module, **options)

    async def reaches(self, reason: str, module: BuiltModule | None, **options: Any) -> Deployment:
        """Check that one call reaches a state, and that another call writes nothing."""
        state = await self.step(module, **options)
        assert state.reason == reason, state
        height = self.world.node.height
        assert await self.step(module, **options) == state
        assert self.world.node.height == height
        return state


def status_of(state: Deployment | Blocked, previous: dict[str, Any] | None = None, **options: Any) -> dict[str, Any]:
    return module_status(state, **{"generation": 1, "previous": previous or {}, "now_ms": 0, **options})


def true_conditions(state: Deployment | Blocked) -> list[str]:
    return [row["type"] for row in status_of(state)["conditions"] if row["status"] == "True"]


@pytest.fixture
async def world(tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[World]:
    running = World(tmp_path, getattr(request, "param", ()))
    await running.start()
    yield running
    await running.stop()


@pytest.fixture
def plane(world: World) -> ControlPlane:
    return ControlPlane(world)


async def test_edit_revert_deletion_and_recreation_keep_the_state(world, plane):
    first = await plane.reaches("Active", FIRST)
    assert (first.version, first.since_height, first.proposal) == ("1.0.0", world.node.height, 1)
    assert first.for_clients == ("counter: the action counter.add is added",)
    assert (await plane.reaches("Active", SECOND)).version == "1.0.1"
    await world.act("ada", "counter.add", by=5)
    state = await world.client.module_state("counter")
    assert state
    assert (await plane.reaches("Active", FIRST)).version == "1.0.0"
    assert (await plane.reaches("Inactive", None)).version == ""
    assert (await ControlPlane(world).reaches("Active", SECOND)).version == "1.0.1"
    assert await world.client.module_state("counter") == state


async def test_a_parameter_changes_python_rules(world, plane):
    rules = b"from agentworld import on\nfrom rates import BASE\nTAX = 1\n@on('town.pay')\ndef pay(state, action):\n"
    files = {"town.py": rules + b"    state['paid'] = state.get('paid', 0) + BASE + TAX\n", "rates.py": b"BASE = 100\n"}
    for parameters in ({}, {"TAX": 20}):
        await plane.reaches("Active", build_source(files, "town.py", parameters))
        await world.act("ada", "town.pay")
    assert await world.client.module_state("town") == {"paid": 221}


@pytest.mark.parametrize("names", [("gov",), ("gov", "b")])
async def test_a_kill_after_each_action_repeats_nothing(world, monkeypatch, names):
    kinds = []

    async def commit_one(client: Any, actions: Any) -> None:
        await commit_all(client, actions[:1])
        kinds.append(actions[0].action_kind.partition(".")[2])
        raise InterruptedError

    await world.set_governance(*names, threshold=len(names))
    monkeypatch.setattr(apply, "MAX_PIECE_BYTES", len(CODE))
    monkeypatch.setattr(submit, "commit_all", commit_one)
    plane = ControlPlane(world, names)
    for module, calls in ((FIRST, 6), (SECOND, 6), (FIRST, 4), (None, 4)):
        for _ in range(calls):
            with pytest.raises(InterruptedError):
                await plane.step(module)
    steps = ["create", "shadow", "approve", "apply"]
    assert kinds == ["put", "put", *steps] * 2 + steps * 2
    await plane.reaches("Inactive", None)


async def test_manual_approval_waits_for_a_person_or_for_automatic(world, plane):
    state = await plane.reaches("ApprovalPending", FIRST, manual=True)
    assert (state.commands, true_conditions(state)) == (("agentworld proposal approve 1",), ["Reconciling"])
    assert state.for_clients
    await (await world.person()).approve(1)
    await plane.reaches("Active", FIRST, manual=True)
    await plane.reaches("ApprovalPending", SECOND, manual=True)
    await plane.reaches("Active", SECOND)
    assert await world.proposals() == ["applied"] * 2


async def test_superseded_proposals_are_rejected_but_not_those_of_other_modules(world, plane):
    await ControlPlane(world).reaches("ApprovalPending", counter(1, module_id="other"), manual=True)
    await plane.reaches("ApprovalPending", FIRST, manual=True)
    await plane.reaches("ApprovalPending", SECOND, manual=True)
    await plane.reaches("Inactive", None)
    assert await world.proposals() == ["shadowed", "rejected", "rejected"]


async def test_parties_approve_one_proposal_only_if_they_build_the_same_code(world, plane):
    await world.set_governance("gov", "b", threshold=2)
    other = ControlPlane(world, ["b"])
    state = await plane.reaches("SignaturesMissing", FIRST)
    assert status_of(state)["missingSignatures"] == [signer("b").key_id]
    await other.reaches("SignaturesMissing", SECOND)
    await other.reaches("Active", FIRST)
    await plane.reaches("Active", FIRST)
    assert await world.proposals() == ["applied", "rejected"]
    for _ in range(3):
        states = await asyncio.gather(plane.step(counter(3)), other.step(counter(3)))
        assert ["Stalled"] not in map(true_conditions, states)
    assert [(state.reason, state.version) for state in states] == [("Active", "1.0.1")] * 2
    assert set(await world.proposals()) == {"applied", "rejected"}


async def test_a_proposal_with_additional_changes_is_left_alone(world, plane):
    person = await world.person()
    await person.publish(FIRST.code)
    await person.shadow(await person.propose({**await person.changes_for(FIRST.manifest, activate=True), **PATCH}))
    await plane.reaches("Active", FIRST)
    assert await world.proposals() == ["shadowed", "applied"]


async def test_without_a_key_the_shown_commands_complete_the_change(world, tmp_path, monkeypatch):
    plane = ControlPlane(world, [])
    monkeypatch.chdir(tmp_path)
    keys.save(signer("gov"), tmp_path / "gov.pem")
    for name, content in download_files(FIRST).items():
        (tmp_path / name).write_bytes(content)
    assert (await plane.step(FIRST)).needs_download
    assert world.node.height == 0
    for module, reason in ((FIRST, "Active"), (None, "Inactive")):
        for _ in range(2):
            for command in (await plane.reaches("SignaturesMissing", module)).commands:
                words = [*shlex.split(command)[1:], "--key", "gov.pem", "--gateway", world.node.url]
                result = await asyncio.to_thread(invoke, *words)
                assert result.exit_code == 0, result.output
        await plane.reaches(reason, module)


@pytest.mark.parametrize("was_approved", [False, True])
async def test_a_rotated_key_completes_the_deployment(world, plane, was_approved):
    await plane.step(FIRST, manual=True)
    if was_approved:
        await (await world.person()).approve(1)
    await world.set_governance("new", threshold=1)
    plane.names = ["gov", "new"]
    await plane.reaches("Active", FIRST)
    assert await world.proposals() == (["rejected", "applied"] if was_approved else ["applied"])


async def test_a_proposal_with_a_stale_base_is_replaced(world, plane):
    await plane.step(FIRST, manual=True)
    await world.enact(PATCH)
    await plane.reaches("Active", FIRST)
    assert await world.proposals() == ["rejected", "applied", "applied"]


async def test_modules_that_are_deployed_concurrently_all_become_active(world):
    planes = [(ControlPlane(world), counter(edit, module_id=f"m{edit}")) for edit in range(3)]
    for _ in planes:
        states = await asyncio.gather(*(plane.step(module) for plane, module in planes))
        assert ["Stalled"] not in map(true_conditions, states)
    assert all(state.is_done for state in states)


async def test_a_failed_dry_run_is_repeated_only_after_its_cause_changes(world, plane):
    module = counter(1, required_caps=["mail"])
    state = await plane.reaches("DryRunFailed", module)
    assert ("no capability mail" in state.detail, true_conditions(state)) == (True, ["Stalled"])
    await world.act("gov", "capability.grant", capability="mail", kinds=["mail.send"], expires_tick=0)
    assert (await plane.reaches("Active", module)).proposal == 1


async def test_dev_closes_a_proposal_that_fails_its_dry_run(world, tmp_path):
    author = agent("gov")
    author.actor_id = submit.create_helpers(author.signer, DEV_AGENT_PREFIX)[0].agent_id
    session = DevSession(
        world.client, world.node.url, [author], Output.json, origins=Origins(tmp_path, world.node.url, is_named=True)
    )
    with pytest.raises(ActionNotTaken, match="no capability mail") as raised:
        await session._activate(ModuleFile(CODE, {**MANIFEST, "required_caps": ["mail"]}), tmp_path)
    assert (raised.value.code, await world.proposals()) == ("shadow_failed", ["rejected"])
    assert await session._activate(ModuleFile(CODE, MANIFEST), tmp_path) == ("1.0.0", world.node.height)
    assert await session._activate(ModuleFile(CODE, MANIFEST), tmp_path) == ("1.0.0", None)


async def test_a_refused_upload_is_not_repeated(plane, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(apply, "MAX_TOTAL_BYTES", 1)
        assert (await plane.reaches("DeploymentRefused", FIRST)).code == "too_large"
    await plane.reaches("Active", FIRST, revision="again")


async def test_the_limit_of_open_proposals_is_reported(world, plane):
    person = await world.fill_with_proposals()
    await plane.reaches("DeploymentRefused", FIRST)
    await person.reject(1, "unused")
    await plane.reaches("Active", FIRST)


async def test_a_rejection_by_a_person_holds_until_the_next_revision(world, plane):
    await plane.step(FIRST, manual=True)
    await (await world.person()).reject(1, "not on Friday")
    assert (await plane.reaches("ProposalRejected", FIRST)).detail == "not on Friday"
    await plane.reaches("Active", FIRST, revision="again")


async def test_only_a_new_reapply_value_overrides_a_rejection(world, plane):
    source_hash = content_id(b"source")
    await plane.reaches("ApprovalPending", FIRST, manual=True, revision=f"{source_hash}12")
    await (await world.person()).reject(1, "not on Friday")
    for value in ("12", "", "12"):
        await plane.reaches("ProposalRejected", FIRST, revision=source_hash + value)
    await plane.reaches("Active", FIRST, revision=f"{source_hash}1")


async def test_a_rejected_deactivation_has_a_remedy_that_needs_no_resource(world, plane):
    await plane.step(FIRST)
    await world.set_governance("gov", "b", threshold=2)
    pending = await plane.reaches("SignaturesMissing", None)
    await (await world.person("b")).reject(pending.proposal, "still in use")
    message = describe_deployment(await plane.reaches("ProposalRejected", None))
    assert "agentworld module deactivate counter" in message
    assert "annotation" not in message
    await plane.reaches("Active", FIRST)


@pytest.mark.parametrize("saw_activation", [True, False])
async def test_a_rollback_by_hand_is_drift(world, plane, saw_activation):
    await plane.step(FIRST)
    pending = await plane.reaches("ApprovalPending", SECOND, manual=True)
    before = status_of(await plane.reaches("Active", SECOND), source_hash="second")
    if not saw_activation:
        plane.checkpoint = pending.checkpoint
    await world.enact({"rollback": [{"module_id": "counter", "reason": "emergency"}]})
    state = await plane.reaches("Drifted", SECOND)
    assert (state.version, true_conditions(state)) == ("1.0.0", ["Stalled"])
    assert "sourceHash" not in status_of(state, before, source_hash="second")
    await plane.reaches("Active", SECOND, revision="again")


@pytest.mark.parametrize("module", [FIRST, counter(3)], ids=["revert", "edit"])
async def test_a_restore_to_an_earlier_height_is_not_drift(world, plane, tmp_path, module):
    await plane.step(FIRST)
    await plane.step(SECOND)
    await world.stop()
    shutil.copytree(tmp_path / "v0", tmp_path / "backup")
    await world.start()
    lost = await plane.reaches("Active", module)
    await world.stop()
    shutil.rmtree(tmp_path / "v0")
    (tmp_path / "backup").rename(tmp_path / "v0")
    await world.start()
    assert world.node.height < lost.since_height
    await world.enact(PATCH)
    assert (await plane.reaches("Active", module)).since_height > lost.since_height


@pytest.mark.parametrize("world", [[FIRST]], indirect=True)
async def test_a_genesis_module_is_taken_over(world, plane):
    assert (status_of(await plane.reaches("Active", FIRST))["sinceHeight"], world.node.height) == (0, 0)
    await ControlPlane(world).reaches("Active", SECOND)
    await plane.reaches("Drifted", FIRST)
    assert (await plane.reaches("Active", counter(3))).version == "1.0.2"


async def test_the_status_is_stable_and_outlasts_a_failed_build_and_a_pause(plane):
    state = await plane.reaches("Active", dataclasses.replace(FIRST, warnings=("a.py:1: b",)))
    status = status_of(state, source_hash="first")
    assert true_conditions(state) == ["Ready"]
    assert status_of(state, status, source_hash="first", now_ms=5000) == status
    failed = status_of(Blocked("BuildFailed", "line 3", stalled=True), status, source_hash="broken")
    assert (failed["version"], failed["sourceHash"]) == ("1.0.0", "first")
    assert true_conditions(Blocked("Hibernated", "")) == []
    paused = status_of(Blocked(reason="Paused", message=""), status)
    assert status["buildWarnings"] == paused["buildWarnings"] == ["a.py:1: b"]


@pytest.mark.parametrize("has_proposed", [False, True])
async def test_deleting_a_deployment_that_never_became_active_keeps_the_running_rules(world, has_proposed):
    running = await ControlPlane(world).reaches("Active", FIRST)
    plane = ControlPlane(world)
    if has_proposed:
        await plane.reaches("ApprovalPending", SECOND, manual=True)
    state = await plane.reaches("Active", None)
    assert (state.is_done, state.version) == (True, running.version)
    assert await world.proposals() == (["applied", "rejected"] if has_proposed else ["applied"])


async def test_deletion_deactivates_code_that_was_applied_while_the_control_plane_was_down(world):
    plane, person = ControlPlane(world), await world.person()
    pending = await plane.reaches("ApprovalPending", FIRST, manual=True)
    await person.approve(pending.proposal)
    await person.apply(pending.proposal)
    await plane.reaches("ApprovalPending", SECOND, manual=True)
    await plane.reaches("Inactive", None)


def described(edit: int, **description: Any) -> BuiltModule:
    """Return the counter module with the table ``hands`` and these further keys in its description."""
    text = json.dumps({"rows": ["hands"], **description}).encode()
    return BuiltModule(*embed_description(counter(edit).code, counter(edit).manifest, text, file="counter"))


@pytest.mark.parametrize("is_deactivated", [False, True])
async def test_a_deployment_publishes_a_private_table_only_with_a_migration(world, plane, is_deactivated):
    await plane.reaches("Active", described(1, private_rows=["hands"]))
    if is_deactivated:
        await plane.reaches("Inactive", None)
    before = await world.proposals()
    state = await plane.reaches("DryRunFailed", described(2))
    assert describe_deployment(state).startswith(
        "the dry run failed: the new version of counter would make the private"
    )
    assert '@migration("publish hands")' in describe_deployment(state)
    assert await world.proposals() == before
    await plane.reaches("Active", described(3, migrations={"publish hands": {"in_new_worlds": None}}))


async def test_no_step_of_a_proposal_rolls_a_private_table_back_to_a_public_one(world, plane):
    await plane.step(described(1))
    await plane.reaches("Active", described(2, private_rows=["hands"]))
    governor, changes = await world.person(), {"rollback": [{"module_id": "counter", "reason": "a bug"}]}
    with pytest.raises(SecretsDisclosed, match="private table hands"):
        await governor.propose(changes)
    await world.act("gov", "proposal.create", base=await read_base(world.client), changes=changes)
    for step in (governor.shadow, governor.apply):
        with pytest.raises(SecretsDisclosed, match="private table hands"):
            await step(len(await world.proposals()))


async def test_a_rollback_may_remove_a_view_because_it_restores_the_public_state(world, plane):
    await plane.step(described(1))
    await plane.reaches("Active", described(2, view=True))
    await world.enact({"rollback": [{"module_id": "counter", "reason": "a bug"}]})


@contextlib.asynccontextmanager
async def guest_of(world: World) -> AsyncIterator[tuple[ShareProxy, aiohttp.ClientSession]]:
    """Share the world through links whose secrets are their names."""
    proxy = ShareProxy({name: name for name in LINK_ROLES}, lambda: Endpoint(world.node.url))
    listener = socket.create_server(("127.0.0.1", 0))
    await proxy.open(listener, None)
    try:
        async with aiohttp.ClientSession(f"http://127.0.0.1:{listener.getsockname()[1]}") as session:
            yield proxy, session
    finally:
        await proxy.close()


async def readers(guest: aiohttp.ClientSession) -> set[str]:
    """Return the names of the links that can read the whole world."""
    names = set()
    for name in LINK_ROLES:
        async with guest.get(f"/invite/{name}/v1/events?from=1&to=1") as response:
            if response.status == 200:
                names.add(name)
    return names


async def test_the_links_to_play_and_to_watch_end_with_the_block_that_activates_secrets(world, plane, monkeypatch):
    await plane.reaches("Active", described(1))
    async with guest_of(world) as (proxy, guest):
        assert await readers(guest) == {"play", "look", "play_all", "look_all"}
        # The periodic check of the guard would hide a gap before it.
        monkeypatch.setattr(Guard, "_end_if_revoked", lambda *_: None)
        streams = [await guest.get(f"/invite/{name}/v1/events") for name in ("play", "look")]
        state = await plane.reaches("Active", described(2, private_rows=["hands"]))
        for stream in streams:
            with contextlib.suppress(aiohttp.ClientError):
                async for line in stream.content:
                    assert line != b"id: %d\n" % state.since_height
            stream.close()
        assert await readers(guest) == {"play_all", "look_all"}
        await (await guest.ws_connect("/invite/play/v1/socket")).close()
        with pytest.raises(aiohttp.WSServerHandshakeError, match="403"):
            await guest.ws_connect("/invite/look/v1/socket")

        proxy.has_had_secrets = True
        await plane.reaches("Inactive", None)
        assert await readers(guest) == {"play_all", "look_all"}


async def test_an_open_socket_of_a_link_to_play_is_closed_when_the_rules_get_secrets(world):
    await world.person()
    async with guest_of(world) as (_, guest), guest.ws_connect("/invite/play/v1/socket") as connection:
        await ControlPlane(world).reaches("Active", described(1, view=True))
        assert (await connection.receive()).type is aiohttp.WSMsgType.CLOSE
