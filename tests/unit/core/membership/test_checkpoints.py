"""Tests for revocation checkpoints: signature checks, and the choice of the newer one despite clock skew."""

from __future__ import annotations

import dataclasses

import pytest

from agentworld_core.errors import AgentWorldError, InvalidSignature, KeyRevoked, Unauthorized, WrongWorld
from agentworld_core.membership.checkpoints import Checkpoints, RevocationCheckpoint, check_checkpoint
from agentworld_core.signing import sign
from tests.unit.core.membership.worlds import WORLD, first_directory, signer

HOUR = 3_600_000
MEMBERS = first_directory({"a": 1, "b": 1})


def said(name: str = "a", *, at: int = HOUR, by: str = "", world: str = WORLD) -> RevocationCheckpoint:
    return sign(RevocationCheckpoint(world, name, at, 0, "0" * 64, "", b""), signer(by or name))


def test_a_member_speaks_for_itself_alone() -> None:
    check_checkpoint(said(), MEMBERS, ())
    refused: list[tuple[RevocationCheckpoint, type[AgentWorldError]]] = [
        (said(world="another"), WrongWorld),
        (said("eve"), Unauthorized),
        (said("a", by="b"), Unauthorized),
        (dataclasses.replace(said(), count=1), InvalidSignature),
        (dataclasses.replace(said(), signature=said("b").signature), InvalidSignature),
    ]
    for checkpoint, error in refused:
        with pytest.raises(error):
            check_checkpoint(checkpoint, MEMBERS, ())
    with pytest.raises(KeyRevoked):
        check_checkpoint(said(), MEMBERS, {signer("a").key_id})


def test_a_clock_that_was_an_hour_ahead_silences_nobody_once_it_is_put_right() -> None:
    held = Checkpoints()
    held.add(said(at=2 * HOUR))
    assert not held.is_newer(said(at=2 * HOUR), HOUR)
    assert held.is_newer(said(at=HOUR + 1), HOUR)
    held.add(said(at=HOUR + 1))
    assert not held.is_newer(said(at=HOUR), HOUR + 1), "an old one that is repeated does not count"
    assert not held.is_newer(said(at=2 * HOUR), HOUR + 1), "two nodes would tell each other one and the other for ever"


def test_a_clock_that_was_an_hour_behind_is_heard_before_and_after() -> None:
    held = Checkpoints()
    for at in (HOUR, HOUR + 1000, 2 * HOUR + 2000):
        assert held.is_newer(said(at=at), 2 * HOUR)
        held.add(said(at=at))
