"""Feed mutated inputs to decoders: ``make fuzz COUNT=100000``, or ``python -m tests.unit.fuzz.run --help``.

An input is determined by decoder, seed and index. Reproduce a failure with ``--decoder NAME --seed S --from INDEX``.
"""

from __future__ import annotations

import argparse
import dataclasses
import random
import signal
import sys
import time
from collections import Counter
from pathlib import Path

from agentworld_core.errors import AgentWorldError
from tests.unit.fuzz.decoders import Decoder, decoders

HANG_SECONDS = 10.0
GROWTH_KIB = 16 * 1024
"""The allowed memory growth after the first tenth of the inputs, which warms up allocators and caches."""


class FuzzFailure(AssertionError):
    """A decoder raised an unexpected error, accepted an input wrongly, hung, or leaked memory."""


class _Timeout(Exception):
    pass


@dataclasses.dataclass
class Outcome:
    """The number of inputs that one decoder has accepted, and refused with each error code."""

    inputs: int = 0
    accepted: int = 0
    refused: Counter[str] = dataclasses.field(default_factory=Counter)


def input_of(decoder: Decoder, *, seed: int, index: int) -> bytes:
    """Return the mutated input with this seed and index."""
    return decoder.mutate(random.Random(f"{decoder.name}/{seed}/{index}"), decoder.seeds)


def check_input(decoder: Decoder, data: bytes, outcome: Outcome) -> None:
    """Decode one input and count it in ``outcome``.

    Raises AssertionError if a property is violated, and propagates any unexpected exception of the decoder.
    """
    outcome.inputs += 1
    try:
        reencoded = decoder.take(data)
    except AgentWorldError as error:
        if type(error) is AgentWorldError:
            raise AssertionError("an error without a code of its own") from error
        outcome.refused[error.code] += 1
    except decoder.typed as error:
        outcome.refused[type(error).__name__] += 1
    else:
        outcome.accepted += 1
        assert reencoded is None or reencoded == data, "accepted, and encodes to other bytes"


def fuzz(decoder: Decoder, *, seed: int, first: int = 0, count: int, until: float = float("inf")) -> Outcome:
    """Try ``count`` inputs, stopping early at the monotonic time ``until``. Raises FuzzFailure for a bug."""
    outcome = Outcome()
    previous = signal.signal(signal.SIGALRM, _hang)
    try:
        for index in range(first, first + count):
            if time.monotonic() > until:
                break
            data = input_of(decoder, seed=seed, index=index)
            signal.setitimer(signal.ITIMER_REAL, HANG_SECONDS)
            try:
                check_input(decoder, data, outcome)
            except Exception as error:
                where = f"--decoder '{decoder.name}' --seed {seed} --from {index} --count 1"
                raise FuzzFailure(f"{type(error).__name__}: {error}\n{where}\ninput {data.hex()[:4000]}") from error
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, previous)
    return outcome


def _hang(_number: int, _frame: object) -> None:
    raise _Timeout(f"more than {HANG_SECONDS:g} seconds for one input")


def _resident_kib() -> int:
    text = Path("/proc/self/status").read_text(encoding="ascii")
    return int(text.split("VmRSS:")[1].split()[0])


def main() -> int:
    """Fuzz the selected decoders and print one line for each. Return the exit status, which is 1 after any failure."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--count", type=int, default=100_000, help="inputs for each decoder (default: 100000)")
    parser.add_argument("--seconds", type=float, default=0, help="stop after so long, shared between the decoders")
    parser.add_argument("--seed", type=int, default=0, help="another seed gives other inputs (default: 0)")
    parser.add_argument("--from", dest="first", type=int, default=0, metavar="INDEX", help="first input (default: 0)")
    parser.add_argument("--decoder", default="", help="only those whose name contains this")
    options = parser.parse_args()
    selected = [decoder for name, decoder in decoders().items() if options.decoder in name]
    failures = 0
    for decoder in selected:
        until = time.monotonic() + options.seconds / len(selected) if options.seconds else float("inf")
        started = time.monotonic()
        tenth = max(1, options.count // 10)
        try:
            fuzz(decoder, seed=options.seed, first=options.first, count=tenth, until=until)
            before = _resident_kib()
            rest = options.count - tenth
            outcome = fuzz(decoder, seed=options.seed, first=options.first + tenth, count=rest, until=until)
            growth = _resident_kib() - before
            if growth > GROWTH_KIB:
                raise FuzzFailure(f"the process grew by {growth} KiB")
        except FuzzFailure as failure:
            failures += 1
            print(f"FOUND {decoder.name}: {failure}", flush=True)
            continue
        codes = ", ".join(f"{code} {number}" for code, number in sorted(outcome.refused.items()))
        seconds = time.monotonic() - started
        print(
            f"{decoder.name}: {outcome.inputs + tenth} inputs in {seconds:.0f} s, then {outcome.accepted} accepted,"
            f" {codes}; grew {growth} KiB",
            flush=True,
        )
    print(f"seed {options.seed}: {len(selected)} decoders, {failures} with a failure")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
