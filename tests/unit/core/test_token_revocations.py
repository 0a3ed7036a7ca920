"""The record of revoked player tokens, and the bans that lead to it."""

import dataclasses
import json

import pytest

from agentworld_core.access import AccessPolicy
from agentworld_core.ban_history import BanHistory
from agentworld_core.token_revocations import MAX_REVOKED_AGENTS, NO_REVOCATIONS, TokenRevocations
from tests.unit.core.world.modules.test_agent_keys import approved, key, world_with

pytestmark = pytest.mark.quick


def test_a_clock_that_is_set_back_still_revokes_the_latest_ticket():
    first = NO_REVOCATIONS.revoke(["ada"], now_ms=500)
    second = first.revoke(["bob"], now_ms=100)
    assert [second.serial_of(name) for name in ("ada", "bob", "cy")] == [500, 501, 0]
    assert first.merge(second) == second.merge(first) == second


def test_a_full_record_revives_no_token():
    record = NO_REVOCATIONS.revoke(["ada"], now_ms=5).revoke([f"a{n}" for n in range(MAX_REVOKED_AGENTS)], now_ms=9)
    assert (len(record.agents), record.serial_of("ada"), record.serial_of("a0")) == (MAX_REVOKED_AGENTS, 5, 9)
    assert TokenRevocations.parse(record.encode()) == record


@pytest.mark.parametrize("stored", [b"", b"\xff", b"[]", b"7", b'{"agents": [{"agent": "ada"}]}', b'{"agents": 1}'])
def test_a_damaged_record_is_recognized(stored):
    assert TokenRevocations.parse(stored) is None


def test_a_node_that_ignores_revocations_has_another_revision():
    plain = AccessPolicy(internal_key="ab" * 32)
    policy = dataclasses.replace(plain, revocations=NO_REVOCATIONS.record_bans({"0a": ["ada"]}, now_ms=5))
    assert "revocations" not in plain.to_json()
    assert AccessPolicy.from_dict(json.loads(policy.to_json())).revision == policy.revision != plain.revision


def test_the_state_shows_a_lifted_ban_but_neither_an_unapplied_one_nor_a_new_key():
    world, follower, latecomer = world_with("ada", "bob"), BanHistory(), BanHistory()
    ban = approved(world, {"ada": None, "bob": key("new")})
    follower.update(world.tree)
    assert not follower.bans
    world.codes(ban)
    world.codes(approved(world, {"ada": key("other")}))
    follower.update(world.tree)
    latecomer.update(world.tree)
    assert (list(follower.bans.values()), latecomer.bans) == ([("ada",)], follower.bans)
