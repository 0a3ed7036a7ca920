"""Properties of the kernel that hold for every block of a generated world.

Run one seed with `BLOCK_SEED=7 make unit ARGS='-k test_generated_blocks'`, or the first thousand with BLOCK_SEEDS=1000.
"""

import dataclasses
import json
import os
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from agentworld.modules import engine
from agentworld_client.events import index_of, keys_of
from agentworld_client.formats.json_format import events_document
from agentworld_core.codec import decode, encode
from agentworld_core.ledger.block import block_hash_of
from agentworld_core.ledger.chain import governance_of
from agentworld_core.ledger.journal import read_events
from agentworld_core.ledger.snapshot import build_snapshot, restore_snapshot
from agentworld_core.ledger.validate import replay_bundle
from agentworld_core.messages import BlockBundle, Receipt
from agentworld_core.signing import key_id_of
from agentworld_core.world.kernel import StepInput, replay_events, step
from agentworld_core.world.modules.capacity import RECORD_OVERHEAD, state_limit, state_size
from agentworld_core.world.modules.randomness import event_counter
from agentworld_core.world.modules.sandbox import CallResult, ModuleCall
from agentworld_core.world.modules.state_records import ArtifactTotal
from agentworld_core.world.state import (
    BOUNDED_STATE,
    AgentRecord,
    DrawRecord,
    LeftRecord,
    NonceWindow,
    read_meta,
    read_rules,
)
from agentworld_core.world.tree import Tree
from tests.effort import seeds
from tests.unit.generated.inputs import APPROVER, AUTHOR, WORLD
from tests.unit.generated.world import (
    PINNED_SEEDS,
    SCENARIOS,
    GeneratedBlock,
    Scenario,
    generate_blocks,
    scenario_of,
)

# `make test-all` runs one seed of each scenario, and `make long` the others.
SEEDS = seeds("BLOCK_SEEDS", 5 * len(SCENARIOS), few=1, some=len(SCENARIOS))
if "BLOCK_SEED" in os.environ:
    SEEDS = [int(os.environ["BLOCK_SEED"])]

RELEASED_HASHES = json.loads(Path(__file__).with_name("released_hashes.json").read_text())
"""The hashes come from the source of a release. Never record them with the code under test: see `world.py`."""
BLOCK_LIMITS = ("call_rate_exceeded", "step_limit_exceeded")
# Positions, nonces and counters may get longer in a full state. This allows for eight such numbers.
GROWTH_OF_NUMBERS = 64
UNMETERED_KINDS = ("effect.settle", "agent.rekey")


class CountingSandbox:
    """The real sandbox, with a count of the calls of batch entries that returned a result."""

    def __init__(self, reached: Counter[str]):
        self._reached = reached

    def __getattr__(self, name: str) -> Any:
        return getattr(engine(), name)

    def call(self, call: ModuleCall) -> CallResult:
        result = engine().call(call)
        if call.entry == "reduce_batch":
            self._reached["batch call"] += 1
        return result


@pytest.mark.parametrize("seed", SEEDS)
def test_every_generated_block_satisfies_the_kernel_invariants(seed):
    reached: Counter[str] = Counter()
    for block in generate_blocks(seed, CountingSandbox(reached)):
        print(f"height {block.bundle.block.height}: {len(block.bundle.batch.actions)} actions")
        check_events(block)
        check_restored_validator(block)
        if read_rules(block.parent.tree) >= BOUNDED_STATE:
            check_state_size(block, reached)
            check_unknown_signers(block, reached)
        if is_independent_of_block_boundaries(block):
            check_actions_one_by_one(block)
            reached["one by one"] += 1
        count_cases(block, reached)
    print(scenario_of(seed), dict(sorted(reached.items())))
    if seed in PINNED_SEEDS:
        assert block_hash_of(block.bundle.block) == RELEASED_HASHES[str(seed)]

    # Any one seed may miss a case by chance, so only the seeds of `make test-all` have to reach all of theirs.
    if seed < len(SCENARIOS):
        assert expected_cases(scenario_of(seed)) - set(reached) == set()


def check_events(block: GeneratedBlock) -> None:
    """Check that the stored events can be indexed and served, and that they alone lead to the same state."""
    execution = block.execution
    events = read_events(block.bundle.block.segments, execution.blobs.__getitem__)
    described = [(event.kind, event.payload, event.caused_by[:8] or None) for event in events]
    assert keys_of(described) == tuple(map(set, index_of(described)))
    json.dumps(events_document(block.bundle, events, execution.receipts))
    assert replay_events(block.parent.tree, events).root == execution.tree.root


def check_restored_validator(block: GeneratedBlock) -> None:
    """Check that a validator that shares no cached object with the proposer accepts the block."""
    chain = dataclasses.replace(block.parent, tree=restored(block.parent.tree))
    replay_bundle(chain, decode(BlockBundle, encode(block.bundle), limit=2**26))


def restored(tree: Tree) -> Tree:
    snapshot = build_snapshot(tree, world_id=WORLD, height=0, since=Tree.empty())
    return restore_snapshot(snapshot.manifest, snapshot.blobs.__getitem__)


def check_state_size(block: GeneratedBlock, reached: Counter[str]) -> None:
    """Check the recorded size against a recount, and that only governance grows the state beyond its limit."""
    before, after = block.parent.tree, block.execution.tree
    code_bytes = (ArtifactTotal.read(after) or ArtifactTotal()).size
    recount = sum(len(key) + len(value) + RECORD_OVERHEAD for key, value in after.items(b"")) - code_bytes
    assert state_size(after) == state_size(restored(after)) == recount

    if state_limit(after) != state_limit(before):
        reached["limit changed"] += 1
    actions = block.bundle.batch.actions
    if not any(action.actor_id in (AUTHOR, APPROVER) or action.action_kind in UNMETERED_KINDS for action in actions):
        allowed = max(state_limit(before), state_size(before)) + GROWTH_OF_NUMBERS * (len(actions) + 1)
        assert state_size(after) <= allowed
        reached["limit checked"] += 1


def check_unknown_signers(block: GeneratedBlock, reached: Counter[str]) -> None:
    """Check that a key which has never registered the agent leaves no new nonce record."""
    before, after = block.parent.tree, block.execution.tree
    changed = {event.payload["agent_id"] for event in block.execution.events if event.kind == "agent.key_changed"}
    for action, receipt in zip(block.bundle.batch.actions, block.execution.receipts, strict=True):
        agent = AgentRecord.read(after, action.actor_id) or LeftRecord.read(after, action.actor_id)
        if action.actor_id not in changed and (agent is None or agent.public_key != action.public_key):
            nonce_key = NonceWindow.key(action.actor_id, key_id_of(action.public_key))
            assert not receipt.ok
            # A record from before an upgrade to version 4 stays in use.
            assert after.get(nonce_key) is None or before.get(nonce_key) is not None
            if action.action_kind == "agent.register":
                reached["refused registration"] += 1


def is_independent_of_block_boundaries(block: GeneratedBlock) -> bool:
    """Return False if the block reaches a limit per block, or has a change that takes effect in the next block."""
    for event in block.execution.events:
        if event.kind in ("proposal.applied", "step.rules_changed", "directory.scheduled", "object.swept"):
            return False
        if event.kind == "module.call_failed" and event.payload["code"] in BLOCK_LIMITS:
            return False
    return bool(block.bundle.batch.actions)


def check_actions_one_by_one(block: GeneratedBlock) -> None:
    """Check that one step per action has the same outcome, so that no batch or cache changes a result."""
    chain, header = block.parent, block.bundle.block
    tree, receipts = chain.tree, []
    for action in block.bundle.batch.actions:
        step_input = StepInput(
            height=header.height,
            time_ms=header.timestamp_ms,
            prev_block_hash=chain.block_hash,
            actions=[action],
            governance=governance_of(chain.directory_at(header.height)),
        )
        result = step(tree, step_input, engine())
        receipts += result.receipts
        # Set the tick back, so that every action sees the tick of the block.
        meta = dataclasses.replace(read_meta(result.tree), tick=result.tick - 1)
        tree = result.tree.update({b"meta": meta.encode()})
    assert outcomes(receipts) == outcomes(block.execution.receipts)
    assert without_counts_of_steps(tree).root == without_counts_of_steps(block.execution.tree).root


def without_counts_of_steps(tree: Tree) -> Tree:
    """Remove the record "meta", which counts the events of each step, and a seeded world's count of step.started."""
    counters = (DrawRecord.read(tree, "") or DrawRecord({})).counters
    counters.pop(event_counter("step.started"), None)
    return tree.update({b"meta": None, DrawRecord.key(""): DrawRecord(counters).encode()})


def outcomes(receipts: Sequence[Receipt]) -> list[tuple[Any, ...]]:
    return [(receipt.ok, receipt.code, receipt.message, receipt.results, receipt.event_count) for receipt in receipts]


def count_cases(block: GeneratedBlock, reached: Counter[str]) -> None:
    reached[f"version {read_rules(block.parent.tree)}"] += 1
    reached.update(event.kind for event in block.execution.events)
    reached.update(f"refusal {receipt.code}" for receipt in block.execution.receipts if not receipt.ok)


def expected_cases(scenario: Scenario) -> set[str]:
    """Return the cases that a scenario is meant to cover, and must therefore reach."""
    cases = {f"version {scenario.version}", f"version {scenario.last_version}", "one by one"}
    cases |= {"proposal.applied", "object.created", "message.sent", "refusal unauthorized"}
    if scenario.modules:
        cases |= {"module.state_updated", "module.emitted", "module.call_failed", "rule.decided"}
    if scenario.modules and scenario.version >= 3:
        cases |= {"module.rows_changed", "agent.left", "step.beat"}
    if scenario.batches:
        cases.add("batch call")
    if scenario.upgrade_to is not None:
        cases.add("step.rules_changed")
    if scenario.last_version >= BOUNDED_STATE:
        cases |= {"object.deleted", "refusal state_full", "refused registration", "limit changed", "limit checked"}
    if scenario.last_version >= 5:
        cases |= {"agent.key_changed", "object.swept"}
    return cases
