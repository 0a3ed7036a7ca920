"""Tests for revocation checkpoints: signature checks, and the choice of the newer one despite clock skew."""

import dataclasses

import pytest

from agentworld_core.errors import AgentWorldError, InvalidSignature, KeyRevoked, Unauthorized, WrongWorld
from agentworld_core.membership.checkpoints import Checkpoints, RevocationCheckpoint, check_checkpoint
from agentworld_core.signing import sign
from tests.unit.core.membership.worlds import WORLD, first_directory, signer

HOUR = 3_600_000
MEMBERS = first_directory({"a": 1, "b": 1})


def signed_checkpoint(name: str = "a", *, at: int = HOUR, by: str = "", world: str = WORLD) -> RevocationCheckpoint:
    return sign(RevocationCheckpoint(world, name, at, 0, "0" * 64, "", b""), signer(by or name))


def test_checkpoint_must_be_signed_with_a_valid_key_of_its_own_member():
    check_checkpoint(signed_checkpoint(), MEMBERS, ())
    refused: list[tuple[RevocationCheckpoint, type[AgentWorldError]]] = [
        (signed_checkpoint(world="another"), WrongWorld),
        (signed_checkpoint("eve"), Unauthorized),
        (signed_checkpoint("a", by="b"), Unauthorized),
        (dataclasses.replace(signed_checkpoint(), count=1), InvalidSignature),
        (dataclasses.replace(signed_checkpoint(), signature=signed_checkpoint("b").signature), InvalidSignature),
    ]
    for checkpoint, error in refused:
        with pytest.raises(error):
            check_checkpoint(checkpoint, MEMBERS, ())
    with pytest.raises(KeyRevoked):
        check_checkpoint(signed_checkpoint(), MEMBERS, {signer("a").key_id})


def test_future_dated_checkpoint_is_superseded_after_the_clock_is_corrected():
    held = Checkpoints()
    held.add(signed_checkpoint(at=2 * HOUR))
    assert not held.is_newer(signed_checkpoint(at=2 * HOUR), HOUR)
    assert held.is_newer(signed_checkpoint(at=HOUR + 1), HOUR)
    held.add(signed_checkpoint(at=HOUR + 1))
    assert not held.is_newer(signed_checkpoint(at=HOUR), HOUR + 1), "an old one that is repeated does not count"
    assert not held.is_newer(signed_checkpoint(at=2 * HOUR), HOUR + 1), (
        "two nodes would tell each other one and the other for ever"
    )


def test_checkpoints_from_a_slow_clock_are_accepted_before_and_after_correction():
    held = Checkpoints()
    for at in (HOUR, HOUR + 1000, 2 * HOUR + 2000):
        assert held.is_newer(signed_checkpoint(at=at), 2 * HOUR)
        held.add(signed_checkpoint(at=at))
