"""The verifier trusts only keys. It detects any tampering and reports the height and the reason."""

import dataclasses
from pathlib import Path

import pytest
from aiohttp import web

from agentworld_cli.verification import Scope, print_verification_report
from agentworld_client.audit.verifier import BundleStore, VerificationReport, Verifier
from agentworld_client.errors import VerificationFailed
from agentworld_client.gateway import GatewayClient
from agentworld_core.codec import encode
from agentworld_core.errors import InvalidField, NotAvailable
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.membership.directory import DirectoryChanges
from agentworld_core.messages import BlockBundle, Blocks, Genesis, WorldHeadAnnounce
from agentworld_core.world import agent_keys
from agentworld_core.world.kernel import StepRun
from tests.unit.client.scripted import ScriptedGateway, refusal, scripted
from tests.unit.core.ledger.chains import (
    PARAMETERS,
    Chain,
    commit_agent_keys,
    make_genesis,
    make_head,
    recertified,
    with_fields,
)
from tests.unit.core.membership.worlds import successor
from tests.unit.core.world.agents import action, register, rekey, signer

HEIGHT = 5


@pytest.fixture(scope="module")
def chain() -> Chain:
    made = Chain()
    made.commit(register("ada"), register("bob"))
    made.commit(directory=successor(made.genesis.directory, DirectoryChanges()))
    for nonce in range(1, HEIGHT - 1):
        made.commit(action("ada", "agent.move", {"to": [nonce, 0]}, nonce))
    return made


class World:
    """A fake node that serves a chain over HTTP, two blocks per request."""

    def __init__(self, chain: Chain):
        self.genesis: Genesis = chain.genesis
        self.bundles = list(chain.bundles)
        self.head: WorldHeadAnnounce | None = make_head(chain.bundles[-1])
        self.asked: list[int] = []

    async def answer(self, request: web.Request) -> web.StreamResponse:
        if request.path == "/v1/genesis":
            return web.Response(body=encode(self.genesis))
        if request.path == "/v1/head":
            return (
                refusal(404, "not_found", retryable=False)
                if self.head is None
                else web.Response(body=encode(self.head))
            )
        start = int(request.query["from"])
        self.asked.append(start)
        return web.Response(body=encode(Blocks(tuple(self.bundles[start - 1 :][:2]))))


def files(folder: Path) -> list[Path]:
    return sorted(folder.iterdir())


async def verify(
    world: World, store: Path, *, trusted: str | None = None, up_to: int | None = None
) -> VerificationReport:
    async with scripted(world.answer) as gateway, GatewayClient(gateway.url, patience=0) as client:
        assert isinstance(gateway, ScriptedGateway)
        verifier = Verifier(await client.genesis(), replay=True, store=BundleStore(store), trusted_genesis=trusted)
        return await verifier.verify(client, up_to=up_to)


async def test_a_replay_lists_the_key_changes_with_their_heights_and_authors(tmp_path, capsys):
    made = Chain()
    made.commit(register("ada"), register("eve"))
    made.commit(rekey("ada", "ada-2"))
    commit_agent_keys(made, {"eve": None})
    report = await verify(World(made), tmp_path)
    old, new, governance = signer("ada"), signer("ada-2"), made.genesis.directory.governance[0].key_id
    own, ban = report.as_dict()["key_changes"]
    assert own == {
        "height": 2,
        "action_id": rekey("ada", "ada-2").action_id,
        "agent_id": "ada",
        "by": "agent",
        "old": old.public_key.hex(),
        "new": new.public_key.hex(),
        "proposal": None,
        "signed_by": [old.key_id],
    }
    assert (ban["new"], ban["by"], ban["proposal"]) == (None, "governance", 1)
    print_verification_report(report, Scope(genesis_pinned_by=None))
    assert " ".join(capsys.readouterr().out.split()).endswith(
        f"height 2: ada has the key {new.key_id}, by its own key {old.key_id} "
        f"height 3: eve is banned, by proposal 1 of the governance keys {governance}"
    )
    assert Verifier(made.genesis).report().key_changes is None


@pytest.mark.parametrize("forgery", ["old key accepted", "change without proof", "change without signature"])
async def test_a_replay_rejects_a_forged_history_of_keys_that_all_validators_have_signed(tmp_path, forgery):
    made = Chain()
    made.commit(register("ada"))
    made.commit(rekey("ada", "ada-2"))
    theft = rekey("ada", "eve", 0, key="ada-2")
    with pytest.MonkeyPatch.context() as patch:
        if forgery == "old key accepted":
            patch.setattr(
                StepRun, "_execute", lambda run, act: [run._build_event(act, act.action_kind, {"to": [1, 1]})]
            )
            made.commit(action("ada", "agent.move", {"to": [1, 1]}, 2))
        elif forgery == "change without proof":
            patch.setattr(agent_keys, "verify_bytes", lambda *_: True)
            payload = {"public_key": signer("eve").public_key, "proof": bytes(64)}
            made.commit(action("ada", "agent.rekey", payload, 0, key="ada-2"))
        else:
            made.commit(dataclasses.replace(theft, signature=bytes(64)))
    assert made.executions[-1].receipts[0].ok
    with pytest.raises(VerificationFailed) as raised:
        await verify(World(made), tmp_path)
    assert raised.value.height == 3


async def test_a_replay_rejects_one_forged_signature_among_actions_that_are_verified_ahead(tmp_path):
    made = Chain()
    made.commit(*(register(f"agent-{number}") for number in range(10)))
    moves = [action(f"agent-{number}", "agent.move", {"to": [1, 1]}, 1) for number in range(10)]
    moves[7] = dataclasses.replace(moves[7], signature=moves[6].signature)
    made.commit(*moves)
    with pytest.raises(VerificationFailed, match="signature") as raised:
        await verify(World(made), tmp_path)
    assert raised.value.height == 2


async def test_valid_world_replays_to_its_state_root(chain, tmp_path):
    world = World(chain)
    report = await verify(world, tmp_path, trusted=genesis_hash(chain.genesis))
    assert (report.height, report.state_root, report.block_hash) == (
        HEIGHT,
        chain.state.state_root,
        chain.state.block_hash,
    )
    assert (report.actions, report.epoch, report.fetched_blocks, report.stored_blocks) == (5, 2, HEIGHT, 0)
    assert report.signers == tuple(vote.validator_id for vote in chain.bundles[-1].certificate.votes)
    assert report.as_dict()["world_id"] == "aurora"


async def test_world_without_blocks_is_valid(chain, tmp_path):
    world = World(chain)
    world.bundles, world.head = [], None
    assert (await verify(world, tmp_path)).height == 0


async def test_verification_resumes_from_the_store_and_fetches_only_new_blocks(chain, tmp_path):
    world = World(chain)
    first = await verify(world, tmp_path, up_to=3)
    assert (first.height, first.fetched_blocks) == (3, 3)
    world.asked.clear()
    second = await verify(world, tmp_path)
    assert (second.height, second.stored_blocks, second.fetched_blocks, world.asked) == (HEIGHT, 3, 2, [4])


@pytest.mark.parametrize("damage", ["garbage", "bit", "other", "empty"])
async def test_damaged_store_is_repaired_by_fetching(chain, tmp_path, damage):
    world = World(chain)
    await verify(world, tmp_path)
    path = files(tmp_path)[2]
    data = bytearray(path.read_bytes())
    if damage == "bit":
        data[-10] ^= 1
    written = {"garbage": b"garbage", "bit": bytes(data), "other": encode(chain.bundles[0]), "empty": b""}[damage]
    path.write_bytes(written)
    report = await verify(world, tmp_path)
    assert report.height == HEIGHT
    assert report.fetched_blocks >= 1
    assert path.read_bytes() == encode(chain.bundles[2])


async def test_stored_blocks_of_another_world_are_ignored(chain, tmp_path):
    other = Chain(make_genesis(parameters=dataclasses.replace(PARAMETERS, block_interval_ms=7)))
    other.commit(register("eve"))
    store = BundleStore(tmp_path)
    store.put(other.bundles[0])
    assert (await verify(World(chain), tmp_path)).state_root == chain.state.state_root


def tampered_blocks(chain: Chain) -> dict[str, BlockBundle]:
    """Return wrong versions of the chain's third block, by the part that is wrong."""
    good = chain.bundles[2]
    unsigned_action = dataclasses.replace(good.batch.actions[0], signature=bytes(64))
    unsigned_vote = dataclasses.replace(good.certificate.votes[0], signature=bytes(64))
    certified = recertified(good, state_root="a" * 64)
    return {
        "block": with_fields(good, "block", state_root="a" * 64),
        "signed block": dataclasses.replace(good, block=certified.block),
        "certified block": certified,
        "batch": with_fields(good, "batch", actions=(action("ada", "agent.move", {"to": [99, 99]}, 1),)),
        "action": with_fields(good, "batch", actions=(unsigned_action,)),
        "certificate": with_fields(good, "certificate", votes=good.certificate.votes[:2]),
        "vote": with_fields(good, "certificate", votes=(unsigned_vote, *good.certificate.votes[1:])),
        "other height": chain.bundles[3],
        "other parent": recertified(good, prev_block_hash="b" * 64),
        "directory": recertified(good, directory_epoch=2),
    }


async def test_tampered_block_is_reported_with_its_height_and_is_not_stored(chain, tmp_path):
    world = World(chain)
    for part, bundle in tampered_blocks(chain).items():
        world.bundles[2] = bundle
        with pytest.raises(VerificationFailed) as caught:
            await verify(world, tmp_path / part)
        assert caught.value.height == caught.value.as_dict()["height"] == 3, part
        assert caught.value.cause_code, part
        assert len(files(tmp_path / part)) == 2, part


async def test_head_that_differs_from_the_replay_is_rejected(chain, tmp_path, text_snapshot):
    world = World(chain)
    for field in ("state_root", "block_hash"):
        world.head = dataclasses.replace(make_head(chain.bundles[-1]), **{field: "c" * 64})  # type: ignore[arg-type]
        with pytest.raises(VerificationFailed) as caught:
            await verify(world, tmp_path)
        assert str(caught.value) == text_snapshot
        assert caught.value.height == HEIGHT


async def test_announced_block_that_is_not_served_is_rejected(chain, tmp_path, text_snapshot):
    world = World(chain)
    world.bundles = world.bundles[:3]
    with pytest.raises(VerificationFailed) as caught:
        await verify(world, tmp_path)
    assert str(caught.value) == text_snapshot
    assert caught.value.height == 4
    world.head = dataclasses.replace(make_head(chain.bundles[-1]), height=2**60)
    with pytest.raises(VerificationFailed):
        await verify(world, tmp_path)


async def test_height_beyond_the_head_raises_not_available(chain, tmp_path, text_snapshot):
    with pytest.raises(NotAvailable) as caught:
        await verify(World(chain), tmp_path, up_to=6)
    assert str(caught.value) == text_snapshot


async def test_untrusted_or_modified_genesis_is_rejected(chain, tmp_path, text_snapshot):
    with pytest.raises(VerificationFailed, match="d" * 64) as caught:
        await verify(World(chain), tmp_path, trusted="d" * 64)
    assert caught.value.height == 0
    world = World(chain)
    world.genesis = dataclasses.replace(chain.genesis, created_at_ms=7)
    with pytest.raises(VerificationFailed) as caught:
        await verify(world, tmp_path)
    assert str(caught.value) == text_snapshot


async def test_store_path_that_is_a_file_is_rejected(tmp_path):
    path = tmp_path / "file"
    path.write_text("")
    with pytest.raises(InvalidField, match="store"):
        BundleStore(path)
