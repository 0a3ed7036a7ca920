"""Tests that the Rust extension accepts no input that the Python code rejects, and gives the same results."""

from __future__ import annotations

import dataclasses
import random
from types import SimpleNamespace

import pytest

from agentworld_core import native
from agentworld_core.codec import encode, encode_value, schema_table
from agentworld_core.hashing import content_id
from agentworld_core.messages import ActionBatch, ActionEnvelope, BlockBundle
from agentworld_core.world.actions import check_envelope, envelope_id, verify_envelopes_natively
from tests.prerequisites import NO_NATIVE
from tests.unit.core.test_ed25519 import SIGNATURES
from tests.unit.core.world.agents import WORLD, register
from tests.unit.fuzz.decoders import only_typed_errors, same_without_native
from tests.unit.fuzz.mutate import mutated_tree
from wirespec.samples import SmallWorld, smallest, world_samples
from wirespec.schema import all_messages

if native.library is None:
    pytest.skip(NO_NATIVE, allow_module_level=True)


def test_extension_reads_and_writes_every_message_type(monkeypatch: pytest.MonkeyPatch) -> None:
    samples = [value for _, value in world_samples(SmallWorld())] + [smallest(one) for one in all_messages().values()]
    assert {type(sample) for sample in samples} == set(schema_table().values())
    for sample in samples:
        with monkeypatch.context() as patch:
            patch.setattr(native, "library", None)
            encoded = encode(dataclasses.replace(sample))
        assert native.read_message(type(sample), encoded) == sample
        assert native.write_message(dataclasses.replace(sample)) == encoded


def test_nested_messages_cache_their_encodings() -> None:
    bundle = SmallWorld().bundle
    read = native.read_message(BlockBundle, encode(bundle))
    for one in (read.block, read.batch, *read.batch.actions):
        assert one._encoding == encode(dataclasses.replace(one))
    assert read.batch.actions[0]._content_id == envelope_id(dataclasses.replace(bundle.batch.actions[0]))


def test_extension_rejects_a_schema_with_an_unknown_rule() -> None:
    form = ("int", ["a prime number"])
    with pytest.raises(ValueError, match="a prime number"):
        native.library.MessageCodec(ActionBatch, 10, [(ActionBatch.height, form)], [], None, None)


def test_extension_with_another_interface_version_is_not_used() -> None:
    assert native.usable(native.library) is native.library
    assert native.usable(SimpleNamespace(INTERFACE=native.INTERFACE + 1)) is None


class TestActionVerification:
    def test_only_valid_actions_are_accepted(self) -> None:
        right = [register(f"a{number}") for number in range(3)]
        wrong = [
            dataclasses.replace(right[0], signature=right[1].signature),
            dataclasses.replace(right[0], signature=b""),
            dataclasses.replace(right[0], action_id=right[1].action_id),
            dataclasses.replace(right[0], payload_cbor=b"\xa0"),
            dataclasses.replace(right[0], nonce=2**63),
        ]
        for one in [*right, *wrong]:
            encode(one)
        accepted = verify_envelopes_natively([right[0], *wrong, *right[1:]], WORLD, {envelope_id(right[2])})
        assert accepted == [envelope_id(one) for one in right[:2]]
        assert verify_envelopes_natively(right, "another", ()) == []

    def test_python_can_accept_an_action_that_the_extension_rejects(self) -> None:
        """A signature under the identity point is valid for any message in OpenSSL, which is authoritative."""
        key, signature, _, _ = SIGNATURES["under the identity, which signs everything"]
        draft = dataclasses.replace(register("ada"), public_key=key, signature=signature)
        odd = dataclasses.replace(draft, action_id=content_id(_unsigned(draft)))
        encode(odd)
        assert verify_envelopes_natively([odd], WORLD, ()) == []
        check_envelope(odd, WORLD)


def _unsigned(action: ActionEnvelope) -> bytes:
    return encode(dataclasses.replace(action, action_id="", signature=b""))


@pytest.mark.slow
def test_mutated_values_encode_or_fail_the_same_with_and_without_the_extension() -> None:
    rng = random.Random(7)
    samples = [value for _, value in world_samples(SmallWorld())]
    for _ in range(2000):
        sample = rng.choice(samples)
        field = rng.choice(dataclasses.fields(sample)).name
        odd = mutated_tree(rng, rng.choice([{"b": [1, {"é": None}], "a": b"x"}, getattr(sample, field)]))
        only_typed_errors(lambda odd=odd: same_without_native(lambda: encode_value(odd)))
        changed = dataclasses.replace(sample, **{field: odd})
        only_typed_errors(lambda changed=changed: same_without_native(lambda: encode(dataclasses.replace(changed))))
