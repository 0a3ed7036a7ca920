"""The template for the input of module calls, which encodes everything but the trigger and the state once per step."""

import random

import pytest

from agentworld_core.codec import encode_value
from agentworld_core.world.modules.manifest import parse_manifest
from agentworld_core.world.modules.output import InputTemplate, Trigger, encode_input
from agentworld_core.world.state import BlockTime
from tests.unit.core.world.modules.governed import manifest

STAGES = {"action": "post_action", "event": "post_event"}


@pytest.mark.parametrize("noun", ["action", "event"])
@pytest.mark.parametrize("kind", ["reducer", "pure"])
def test_a_filled_template_equals_the_input_encoded_in_one_piece(noun, kind):
    dice = random.Random(7)
    module = parse_manifest(manifest("town", "0" * 64, kind=kind))
    for number in range(300):
        # The per-step fields may contain any bytes, including some that look like a CBOR string header or a
        # placeholder.
        same = {
            "stage": STAGES[noun],
            "clock": BlockTime(dice.randrange(2**40), dice.randrange(2**40) << 8, dice.choice([None, 0, 2**33])),
            "manifest_hash": "0" * 64,
            "seed": dice.choice([b"", encode_value("\0") * 16, b"%(0)b%%%" * 4, dice.randbytes(32)]),
        }
        form = InputTemplate(module, noun, **same)
        for _ in range(3):
            trigger = Trigger(
                noun=noun, id=str(dice.randrange(2**60)), kinds=("a",), document={"n": number}, caused_by=""
            )
            state = dice.randbytes(dice.choice([0, 30, 300]))
            assert form.fill([trigger], state) == encode_input(module, [trigger], state=state, **same)
