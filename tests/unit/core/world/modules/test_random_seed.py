"""The random seed (``ctx.chance``) that modules get from protocol version 1 on.

It is derived from the hash of the previous block and the module id.
"""

from dataclasses import replace
from typing import Any

from agentworld_core.codec import decode_value
from agentworld_core.hashing import digest
from agentworld_core.ledger.block import HeaderInput, block_hash_of, execute
from agentworld_core.ledger.genesis import chain_from_genesis, genesis_hash
from agentworld_core.ledger.solo import solo_genesis
from agentworld_core.planning.topology import NEW_WORLD
from tests.solo import solo_block
from tests.unit.core.world.agents import signer
from tests.unit.core.world.modules.governed import LIMITS, GovernedWorld

THROWS = [{"action_kinds": ["dice.throw"], "stage": "post_action"}, {"event_kinds": ["agent.moved"]}]


def a_world(*names: str, rules: int = 1) -> GovernedWorld:
    world = GovernedWorld(rules=rules)
    world.enter("ada")
    for name in names:
        world.install(name, lambda _given: {}, subscriptions=THROWS, limits={**LIMITS, "max_batch": 8})
    return world


def chances(world: GovernedWorld, *kinds: str) -> list[tuple[str, Any]]:
    """Execute one step with ada's actions of these kinds, and return the module id and the seed of each call."""
    world.sandbox.calls.clear()
    payloads: dict[str, dict[str, Any]] = {"dice.throw": {}, "agent.move": {"to": [1, 1]}}
    assert set(world.codes(*[world.signed("ada", kind, payloads[kind]) for kind in kinds])) == {"ok"}
    given: list[Any] = [decode_value(call.input) for call in world.sandbox.calls]
    return [(item["ctx"]["module_id"], item["ctx"].get("chance")) for item in given]


def test_all_calls_of_a_module_in_one_block_get_the_same_random_seed():
    world = a_world("dice", "wheel")
    found = chances(world, *["dice.throw"] * 5, "agent.move")
    before = digest(f"block {world.height - 1}".encode()).hex()
    assert set(found) == {
        (name, digest(f"agentworld/v1/chance/{before}/{name}".encode())) for name in ("dice", "wheel")
    }
    assert 4 <= len(found) < 12, "some calls were for many actions"
    assert not set(found) & set(chances(world, "dice.throw"))


def test_the_hash_that_seeds_a_block_cannot_be_computed_without_signatures_that_players_never_see():
    proposer = signer("proposer")
    parameters = replace(NEW_WORLD, leaseless=True)
    genesis = solo_genesis("aurora", proposer, signer("governance"), parameters=parameters, created_at_ms=0)
    guessed_signatures = tuple(replace(item, signature=bytes(64)) for item in genesis.signatures)
    assert genesis_hash(replace(genesis, signatures=guessed_signatures)) != genesis_hash(genesis)

    chain = chain_from_genesis(genesis)
    bundle, _ = solo_block(chain, [], proposer, time_ms=100)
    guess = execute(chain, replace(bundle.batch, signature=bytes(64)), HeaderInput.of(bundle.block)).block
    assert guess.state_root == bundle.block.state_root
    assert block_hash_of(replace(guess, signature=bundle.block.signature)) != block_hash_of(bundle.block)


def test_modules_get_no_random_seed_in_version_0():
    assert chances(a_world("dice", rules=0), "dice.throw") == [("dice", None)]
