"""Tests for verifying a peer's announcement of its chain head."""

import dataclasses

import pytest

from agentworld_core.errors import StateMismatch, Unauthorized, WrongWorld
from agentworld_core.ledger.genesis import check_head
from agentworld_core.messages import BlockBundle
from tests.unit.core.ledger.chains import Chain, make_certificate, make_head, resign


def a_chain(height: int) -> Chain:
    chain = Chain()
    for _ in range(height):
        chain.commit()
    return chain


CHAIN = a_chain(5)
HEADS = [make_head(bundle) for bundle in CHAIN.bundles]
NEXT = CHAIN.propose()


@pytest.mark.parametrize(
    ("changes", "error"),
    [
        ({"height": 7}, StateMismatch),
        ({"height": 0}, StateMismatch),
        ({"block_hash": "0" * 64}, StateMismatch),
        ({"directory_epoch": 2}, StateMismatch),
        ({"certificate": HEADS[0].certificate}, StateMismatch),
        ({"term": NEXT.certificate.term + 1}, StateMismatch),
        ({"world_id": "borealis"}, WrongWorld),
    ],
)
def test_head_that_differs_from_its_certificate_is_rejected(changes, error):
    check_head(make_head(NEXT), CHAIN.state.directory_at(6))
    with pytest.raises(error):
        check_head(dataclasses.replace(make_head(NEXT), **changes), CHAIN.state.directory_at(6))


def test_head_without_a_quorum_is_rejected():
    few = dataclasses.replace(NEXT, certificate=make_certificate(NEXT.block, voters="ab"))
    with pytest.raises(Unauthorized):
        check_head(make_head(few), CHAIN.state.directory_at(6))


def test_head_of_another_world_is_rejected():
    block = resign(dataclasses.replace(NEXT.block, world_id="borealis"), "a")
    head = make_head(BlockBundle(block=block, batch=NEXT.batch, certificate=make_certificate(block)))
    with pytest.raises(WrongWorld):
        check_head(head, CHAIN.state.directory_at(6))
