"""Tests for discovery through the DHT: provider keys, the republish schedule, and verification of announced heads."""

import dataclasses

import pytest

from agentworld_core.discovery import RepublishSchedule, key_of_block, keys_of_blocks, proven_height
from agentworld_core.errors import InvalidSignature, StateMismatch
from tests.unit.core.ledger.chains import Chain, make_head
from tests.unit.core.world.agents import register


def test_a_long_history_has_no_more_provider_keys_than_a_short_one():
    keys = keys_of_blocks("w1", 1, 10**6)
    assert len(keys) == len(keys_of_blocks("w1", 1, 10**4))
    assert (keys[0], keys[-1]) == (key_of_block("w1", 10**6), key_of_block("w1", 1))


def test_provider_keys_cover_256_blocks_each_and_list_the_newest_first():
    keys = keys_of_blocks("w1", 300, 1024)
    assert keys == [f"/aw/world/w1/blocks/{height}" for height in (1024, 768, 512, 256)]
    assert [key_of_block("w1", height) for height in (1, 255, 256)] == [
        "/aw/world/w1/blocks/0",
        "/aw/world/w1/blocks/0",
        "/aw/world/w1/blocks/256",
    ]


def test_key_is_republished_after_its_interval():
    said = RepublishSchedule()
    due = [said.due(["a"], now_ms, interval_ms=100, limit=9) for now_ms in (100, 150, 200, 201, 300)]
    assert due == [["a"], [], ["a"], [], ["a"]]


def test_new_keys_are_published_first_and_then_the_most_overdue():
    said = RepublishSchedule()
    assert said.due(["a", "b", "c"], 0, interval_ms=100, limit=2) == ["a", "b"]
    assert said.due(["a", "b", "c"], 50, interval_ms=100, limit=2) == ["c"]
    assert said.due(["c", "b", "a", "d"], 200, interval_ms=100, limit=2) == ["d", "b"]
    assert said.due(["c", "b", "a", "d"], 201, interval_ms=100, limit=2) == ["a", "c"]


def test_head_is_trusted_only_with_a_valid_certificate_of_a_known_epoch(text_snapshot):
    chain = Chain()
    chain.commit(register("ada"))
    directory = {1: chain.genesis.directory}.get
    head = make_head(chain.bundles[0])
    assert proven_height(head, directory) == 1
    with pytest.raises(StateMismatch, match=r"^directory_epoch: ") as caught:
        proven_height(head, lambda _epoch: None)
    assert str(caught.value) == text_snapshot
    certificate = dataclasses.replace(head.certificate, height=9)
    with pytest.raises(InvalidSignature):
        proven_height(dataclasses.replace(head, height=9, certificate=certificate), directory)
