"""A world with one validator whose blocks follow from a seed.

This file also runs with the source of a release, to print the content of `released_hashes.json`:

    PYTHONPATH=/path/to/release/node python -m tests.unit.generated.world > tests/unit/generated/released_hashes.json

It and the files that it imports therefore need a fallback for each name that has changed since that release.

The file holds block hashes for protocol versions 0 to 3, computed by the source of version 0.1.0. If they differ after
a change of the kernel, the change breaks existing worlds. Record them again only after a change of the generator.
"""

from __future__ import annotations

import dataclasses
import json
import random
from collections.abc import Iterator
from dataclasses import dataclass

from agentworld.modules import engine
from agentworld_core.consensus.certificates import round_of
from agentworld_core.consensus.height import draft_vote
from agentworld_core.errors import AgentWorldError
from agentworld_core.ledger.block import Execution, HeaderInput, block_hash_of, make_block
from agentworld_core.ledger.chain import ChainState
from agentworld_core.ledger.genesis import chain_from_genesis
from agentworld_core.ledger.solo import solo_genesis
from agentworld_core.membership.directory import DirectoryChanges, next_directory
from agentworld_core.messages import (
    PRECOMMIT,
    ActionEnvelope,
    BlockBundle,
    Directory,
    Genesis,
    Parameters,
    genesis_module,
)
from agentworld_core.signing import add_signature, sign
from agentworld_core.world.actions import check_envelope, make_action, sign_action
from agentworld_core.world.modules.sandbox import Sandbox
from agentworld_core.world.state import read_rules
from tests.unit.generated.inputs import AUTHOR, MODULE_IDS, STATE_LIMITS, WORLD, Inputs, Request, key_of
from tests.unit.generated.rule_script import script_module

try:
    from agentworld_core.consensus.certificates import build_certificate
except ImportError:  # the function's name in release 0.1.0
    from agentworld_core.consensus.certificates import certificate_of as build_certificate

BLOCKS = 30
VALIDATOR = key_of("validator")
# Compiling a script takes seconds, so this many consecutive seeds share one.
SEEDS_PER_SCRIPT = 24


@dataclass(frozen=True, kw_only=True)
class Scenario:
    """The kind of a world: its protocol version at genesis and after an upgrade, and its modules at genesis."""

    version: int
    upgrade_to: int | None = None
    modules: bool = True
    batches: bool = False
    script: bool = False

    @property
    def last_version(self) -> int:
        return self.upgrade_to or self.version


# Version 2 in a genesis means a fork with an inherited state, so it is reached here by an upgrade.
SCENARIOS = (
    Scenario(version=3, batches=True),
    Scenario(version=0),
    Scenario(version=1, batches=True),
    Scenario(version=3),
    Scenario(version=0, upgrade_to=2, batches=True),
    Scenario(version=1, upgrade_to=3),
    Scenario(version=0, upgrade_to=3, modules=False),
    Scenario(version=3, script=True),
    Scenario(version=4, batches=True),
    Scenario(version=4, script=True),
    Scenario(version=3, upgrade_to=4, script=True),
    Scenario(version=1, upgrade_to=4, batches=True),
    Scenario(version=5, batches=True),
    Scenario(version=4, upgrade_to=5, script=True),
)


def scenario_of(seed: int) -> Scenario:
    return SCENARIOS[seed % len(SCENARIOS)]


@dataclass(frozen=True)
class GeneratedBlock:
    """A committed block, its world's genesis, the chain before it, and its execution."""

    genesis: Genesis
    parent: ChainState
    bundle: BlockBundle
    execution: Execution


def generate_blocks(seed: int, sandbox: Sandbox, scenario: Scenario | None = None) -> Iterator[GeneratedBlock]:
    """Yield the blocks of the world of a seed, by default in that seed's own scenario."""
    rng, scenario = random.Random(seed), scenario or scenario_of(seed)
    inputs = Inputs(
        rng,
        version=scenario.version,
        has_script=scenario.script,
        batches=scenario.batches,
        bounded_state=scenario.last_version >= 4,
        agent_keys=scenario.last_version >= 5,
    )
    genesis = _create_genesis(seed, inputs, scenario)
    chain = chain_from_genesis(genesis, sandbox=sandbox)
    upgrade_height = rng.randint(BLOCKS // 5, BLOCKS // 3)
    last_nonce = 0
    for height in range(1, BLOCKS + 1):
        inputs.version = read_rules(chain.tree)
        requests = inputs.block(chain.tree)
        actions = sign_all(rng, requests, first_nonce=last_nonce + 1)
        last_nonce += len(requests)
        directory = None
        if scenario.upgrade_to is not None and height == upgrade_height:
            changes = DirectoryChanges(rules=scenario.upgrade_to)
            directory = next_directory(chain.directory_at(height), changes, now_ms=chain.time_ms)
            directory = add_signature(directory, key_of(AUTHOR))
        block = commit(genesis, chain, actions, directory, time_ms=chain.time_ms + rng.choice([0, 1, 1000, 10**9]))
        yield block
        chain = block.execution.chain_after(block.bundle.block)


def block_hashes(seed: int) -> list[str]:
    """Return the hashes of the blocks of a seed."""
    return [block_hash_of(block.bundle.block) for block in generate_blocks(seed, engine())]


def _create_genesis(seed: int, inputs: Inputs, scenario: Scenario) -> Genesis:
    modules = []
    if scenario.modules:
        # A genesis lists modules in the order of their ids. The fourth echo module can only come by governance.
        modules = [genesis_module(*inputs.module(name, "1", MODULE_IDS.index(name))) for name in sorted(MODULE_IDS[:3])]
    if scenario.script:
        modules.append(script_module(seed // SEEDS_PER_SCRIPT))
    parameters = Parameters(
        block_interval_ms=0,
        max_batch_actions=4096,
        max_batch_bytes=4 * 1024 * 1024,
        journal_events_per_segment=64,
        snapshot_interval=4,
        leaseless=True,
        rules=scenario.version,
        beat_ms=1000 if scenario.version else 0,
    )
    if scenario.version >= 4:
        parameters = dataclasses.replace(parameters, max_state_bytes=min(STATE_LIMITS))
    if scenario.version >= 4 and seed // len(SCENARIOS) % 2 == 0:
        parameters = dataclasses.replace(parameters, random_seed=str(seed), fuel_limit=20_000_000)
    return solo_genesis(WORLD, VALIDATOR, key_of(AUTHOR), parameters=parameters, created_at_ms=0, modules=modules)


def sign_all(rng: random.Random, requests: list[Request], *, first_nonce: int) -> list[ActionEnvelope]:
    """Sign the requests, a few with a wrong nonce or key, and leave out those that no gateway would accept."""
    actions: dict[str, ActionEnvelope] = {}
    for next_nonce, (actor_id, kind, payload) in enumerate(requests, first_nonce):
        nonce = rng.choice([max(0, next_nonce - 2), next_nonce + 9, 0]) if rng.random() < 0.02 else next_nonce
        is_stolen = rng.random() < 0.01 and kind != "agent.register"
        try:
            action = make_action(
                world_id=WORLD, actor_id=actor_id, kind=kind, payload=payload, nonce=nonce, timestamp_ms=0
            )
            action = sign_action(action, key_of("thief" if is_stolen else actor_id))
            check_envelope(action, WORLD)
        except AgentWorldError:
            continue
        actions.setdefault(action.action_id, action)
    return list(actions.values())


def commit(
    genesis: Genesis, chain: ChainState, actions: list[ActionEnvelope], directory: Directory | None, *, time_ms: int
) -> GeneratedBlock:
    """Build and certify the next block. Unlike `solo_block`, this can carry a membership directory."""
    height = chain.next_height
    header = HeaderInput(
        height=height, term=0, attempt=0, proposer_id="solo", key_id=VALIDATOR.key_id, timestamp_ms=time_ms
    )
    block, batch, execution = make_block(chain, actions, header, VALIDATOR, directory=directory)
    vote = draft_vote(
        chain.directory_at(height),
        validator_id="solo",
        height=height,
        round_=round_of(block),
        phase=PRECOMMIT,
        block_hash=block_hash_of(block),
    )
    bundle = BlockBundle(block=block, batch=batch, certificate=build_certificate([sign(vote, VALIDATOR)]))
    return GeneratedBlock(genesis, chain, bundle, execution)


# Worlds with a script are not pinned: the code that a script is compiled to may change from release to release.
PINNED_SEEDS = [seed for seed, scenario in enumerate(SCENARIOS) if scenario.last_version <= 4 and not scenario.script]

if __name__ == "__main__":
    # The hash of the last block covers all earlier blocks.
    print(json.dumps({seed: block_hashes(seed)[-1] for seed in PINNED_SEEDS}, indent=2))
