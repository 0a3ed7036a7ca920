"""Equivocation evidence is stored before it is gossiped, fetched if missing, and shown and verified by the CLI."""

import asyncio
import base64
import dataclasses
import json
from pathlib import Path

from syrupy.assertion import SnapshotAssertion
from typer.testing import CliRunner, Result

from agentworld_cli.app import FAILED, NOT_VERIFIED, app
from agentworld_cli.commands import evidence as evidence_commands
from agentworld_core.codec import decode, encode
from agentworld_core.consensus.equivocation import MAX_PROOFS_PER_VALIDATOR, evidence_id
from agentworld_core.ids import protocol, topic
from agentworld_core.messages import Equivocation
from agentworld_core.set_reconciliation import CompareSet
from agentworld_node.ledger.records import EVIDENCE
from agentworld_node.storage.world_file import WorldFile
from agentworld_node.sync.evidence import SharedEvidence
from tests.unit.core.consensus.test_evidence import proof
from tests.unit.core.ledger.chains import Chain
from tests.unit.core.membership.worlds import signer
from tests.unit.node.material import Material
from tests.unit.node.rig import ME, rig
from tests.unit.node.running import PATIENCE, get, memory_world
from tests.unit.node.sync.peer_sets import offer
from tests.waiting import eventually

assert evidence_commands.evidence_app is not None, "importing it registers its commands"

TOPIC = topic("aurora", "consensus.evidence")
FIRST = Chain().genesis.directory


def of(name: str = "b", *, height: int = 5) -> Equivocation:
    return proof(name, height=height, directory=FIRST, key=signer(name))


async def invoke(*words: object) -> Result:
    return await asyncio.to_thread(CliRunner().invoke, app, ["evidence", *map(str, words)])


class TestEvidenceExchange:
    async def test_new_evidence_is_stored_durably_and_gossiped_once(self, tmp_path):
        async with rig(tmp_path) as it:
            role, peer = it.evidence(), await it.peer("peer-a")
            told: list[Equivocation] = []
            peer.subscribe(TOPIC, lambda _peer, data: told.append(decode(Equivocation, data)))
            for _ in range(3):
                role.store_in_background(of())
            await eventually(lambda: told)
            role.store_in_background(of())
            assert told == [of()]
            assert it.metrics.total("agentworld_evidence_total") == 1
        async with rig(tmp_path) as it:
            assert [item for _, item in it.ledger.evidence.items()] == [of()], "it survives a restart"
        with WorldFile.open_read_only(tmp_path / "world.sqlite") as world:
            assert len(world.statements(EVIDENCE)) == 1

    async def test_a_flood_of_valid_evidence_is_limited_per_validator_during_writes(self, tmp_path):
        async with rig(tmp_path) as it:
            role = it.evidence()
            for height in range(1, 60):
                role.store_in_background(of(height=height))
            role.store_in_background(of("c"))
            await eventually(lambda: len(it.ledger.evidence) == MAX_PROOFS_PER_VALIDATOR + 1)
        with WorldFile.open_read_only(tmp_path / "world.sqlite") as world:
            assert len(world.statements(EVIDENCE)) == MAX_PROOFS_PER_VALIDATOR + 1

    async def test_invalid_gossiped_evidence_is_refused_and_its_sender_is_banned(self, it):
        it.evidence()
        peer, other = await it.peer("peer-a"), await it.peer("peer-b")
        unknown = dataclasses.replace(of(), first=dataclasses.replace(of().first, directory_epoch=9))
        forged = dataclasses.replace(of(), first=dataclasses.replace(of().first, height=6))
        for bad in (encode(unknown), encode(forged)):
            await peer.publish(TOPIC, bad)
        await other.publish(TOPIC, b"garbage")
        accuser, honest_vote = await it.peer("peer-d"), of().first
        await accuser.publish(TOPIC, encode(Equivocation(first=honest_vote, second=honest_vote)))
        await eventually(lambda: sum(it.refused("consensus.evidence").values()) == 4)
        await accuser.publish(TOPIC, encode(of()))
        assert len(it.ledger.evidence) == 0
        await peer.publish(TOPIC, encode(of()))
        third = await it.peer("peer-c")
        await third.publish(TOPIC, encode(of("c")))
        await eventually(lambda: len(it.ledger.evidence) == 1)
        assert it.ledger.evidence.get(evidence_id(of("c"))), "who told a lie is not heard for a while"

    async def test_only_verified_evidence_is_relayed(self, it):
        role = it.evidence()
        forged = dataclasses.replace(of(), second=dataclasses.replace(of().second, signature=bytes(64)))
        unknown = dataclasses.replace(of(), first=dataclasses.replace(of().first, directory_epoch=9))
        assert [role._on_gossip("peer-a", encode(item)) for item in (unknown, of())] == [False, True]
        await eventually(lambda: len(it.ledger.evidence) == 1)
        assert role._on_gossip("peer-b", encode(of()))
        assert not role._on_gossip("peer-b", encode(forged)), "a proof of this offence is known, but not this one"
        messages = (encode(dataclasses.replace(forged, first=of("c").first)), b"garbage")
        assert not any(role._on_gossip(f"liar-{number}", message) for number, message in enumerate(messages))

    async def test_missing_evidence_is_fetched_and_invalid_items_are_skipped(self, it):
        peer = await it.peer("peer-a")
        forged = dataclasses.replace(of(), first=dataclasses.replace(of().first, height=6))
        offer(peer, SharedEvidence, forged, of("c"))
        it.evidence()
        await eventually(lambda: len(it.ledger.evidence) == 1)
        assert it.ledger.evidence.get(evidence_id(of("c")))
        await eventually(lambda: it.refused("compare_evidence"))
        mine = encode(CompareSet(digest=it.ledger.evidence.hash, known_cells=0, wanted=b""))
        assert await peer.request(ME, protocol("compare_evidence"), mine, timeout=PATIENCE) == b""


class TestApiAndCli:
    async def test_evidence_is_listed_shown_and_verified(self, tmp_path, text_snapshot):
        material = Material(tmp_path, validators=("v0", "v1"))
        async with memory_world(material, start=False) as world:
            (node,) = await world.start("v0")
            assert " ".join((await invoke("list", "--gateway", node.url)).output.split()) == text_snapshot
            found = proof(directory=material.genesis.directory)
            key = evidence_id(found)
            node.node.evidence.store_in_background(found)
            await eventually(lambda: len(node.node.ledger.evidence))

            _, text = await get(node.url, "/v1/evidence")
            (item,) = json.loads(text)["items"]
            assert (item["hash"], item["first"]["validator_id"]) == (key, "v1")
            status, text = await get(node.url, f"/v1/evidence/{key}")
            assert (status, json.loads(text)) == (200, item)
            assert (await get(node.url, f"/v1/evidence/{'0' * 64}"))[0] == 404
            assert (await get(node.url, "/v1/evidence/x"))[0] == 400
            assert "agentworld_evidence 1.0\n" in (await get(node.url, "/metrics"))[1]

            listed = await invoke("list", "--gateway", node.url)
            assert "v1" in listed.output
            assert key in listed.output
            (row,) = json.loads((await invoke("list", "--gateway", node.url, "--output", "json")).output)
            saved = tmp_path / "proof"
            shown = await invoke("show", key[:8], "--save", saved, "--gateway", node.url)
            assert (shown.exit_code, key in shown.output) == (0, True), shown.output
            assert (await invoke("show", "ffff" + key, "--gateway", node.url)).exit_code == FAILED
            assert (await invoke("show", key, "--save", tmp_path, "--gateway", node.url)).exit_code == FAILED
            genesis = node.node.ledger.genesis_hash
            await self.of_a_status(
                found,
                tmp_path,
                source=node.url,
                facts=row | {"epoch": 1, "genesis": genesis},
                text_snapshot=text_snapshot,
            )

        checked = await invoke("check", saved, "--genesis-hash", genesis, "--output", "json")
        assert json.loads(checked.output) == row | {"epoch": 1, "genesis": genesis}
        assert "--genesis-hash" in (await invoke("check", saved)).output
        assert (await invoke("check", saved, "--genesis-hash", "0" * 64)).exit_code == NOT_VERIFIED
        data = bytearray(saved.read_bytes())
        data[-1] ^= 1
        saved.write_bytes(data)
        refused = await invoke("check", saved)
        assert refused.exit_code == NOT_VERIFIED
        assert " ".join(refused.output.split()) == text_snapshot
        assert (await invoke("check", tmp_path / "nothing")).exit_code == FAILED
        saved.write_bytes(b"garbage")
        assert (await invoke("check", saved)).exit_code == FAILED

    async def of_a_status(
        self,
        found: Equivocation,
        folder: Path,
        *,
        source: str,
        facts: dict[str, object],
        text_snapshot: SnapshotAssertion,
    ) -> None:
        """Check evidence that consists only of the two votes, against the membership directories of a source.

        The source is not trusted any more than an evidence file is.
        """
        alone, forged = folder / "alone", folder / "forged"
        alone.write_bytes(base64.b64encode(encode(found)))
        genesis = facts["genesis"]
        checked = await invoke("check", alone, "--source", source, "--genesis-hash", genesis, "--output", "json")
        assert json.loads(checked.output) == facts
        unpinned = await invoke("check", alone, "--source", source)
        assert "--genesis-hash" in unpinned.output
        assert " ".join(unpinned.output.split()) == text_snapshot
        assert (await invoke("check", alone, "--source", source, "--genesis-hash", "0" * 64)).exit_code == NOT_VERIFIED
        bad = dataclasses.replace(found, first=dataclasses.replace(found.first, height=6))
        forged.write_bytes(encode(bad))
        assert (await invoke("check", forged, "--source", source)).exit_code == NOT_VERIFIED
        later = dataclasses.replace(found, first=dataclasses.replace(found.first, directory_epoch=2**60))
        forged.write_bytes(encode(later))
        assert (await invoke("check", forged, "--source", source)).exit_code == FAILED
        assert (await invoke("check", alone, "--source", folder / "none")).exit_code == FAILED
