"""A few seconds of fuzzing as part of the test suite. ``make fuzz`` runs longer."""

import pytest

from tests.unit.fuzz.decoders import Decoder, decoders
from tests.unit.fuzz.run import Outcome, check_input, fuzz

INPUTS = 100


@pytest.fixture(params=decoders())
def decoder(request: pytest.FixtureRequest) -> Decoder:
    return decoders()[request.param]


def test_the_unmodified_seeds_are_accepted(decoder):
    outcome = Outcome()
    for seed in decoder.seeds:
        check_input(decoder, seed, outcome)
    assert outcome.accepted == len(decoder.seeds) or decoder.name == "error in a reply", outcome


def test_a_mutated_input_raises_a_typed_error_or_round_trips_unchanged(decoder):
    assert fuzz(decoder, seed=0, count=INPUTS).inputs == INPUTS


def test_the_fuzzer_detects_a_buggy_decoder_and_prints_how_to_reproduce_it():
    def careless(data: bytes) -> bytes:
        return bytes([data[3]])

    with pytest.raises(AssertionError, match="--decoder 'careless' --seed 5 --from"):
        fuzz(Decoder("careless", (b"\x84\x01\x02\x03\x04",), careless), seed=5, count=200)
