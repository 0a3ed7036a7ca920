"""What the package of `native/` saves, against the same code without it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from unittest import mock

from agentworld_core import native
from agentworld_core.codec import decode, encode
from agentworld_core.ledger.genesis import chain_from_genesis
from agentworld_core.ledger.validate import replay_bundle
from agentworld_core.messages import Actions, BlockBundle
from agentworld_core.world.actions import accepted_quickly, check_envelope, envelope_id
from tests.bench.harness import Case, LeftOut, Setting, cpu
from tests.bench.material import VALIDATOR, moves, next_block, populated
from tests.unit.node.material import WORLD, make_genesis

ACTIONS = 256


def cases(setting: Setting) -> Iterator[Case | LeftOut]:
    """Yields reading, reading and checking, and replaying actions, in processor time for each."""
    if native.library is None:
        yield LeftOut(id="native", case="reading and checking actions", reason="agentworld_native is not installed")
        return
    count = setting.size(ACTIONS, 8)
    message = encode(Actions(tuple(moves(count))))
    work: dict[str, Callable[[], object]] = {
        f"reading a message of {count} actions": lambda: decode(Actions, message),
        "the same with every check of an action": lambda: _read_and_check(message),
        f"replaying a block of {count} actions, with all checks": _replay_of(count),
    }
    for name, once in work.items():
        yield Case(
            id="native",
            case=name,
            peer="without the package",
            ours=lambda once=once: cpu(once, items=count),
            theirs=lambda once=once: _without(once, count),
            goal=None,
        )


def _replay_of(count: int) -> Callable[[], object]:
    """Returns what replays a block of so many actions from its bytes, as an auditor does."""
    chain = populated(chain_from_genesis(make_genesis((VALIDATOR,))), 0)
    bundle = encode(next_block(chain, moves(count))[0])
    return lambda: replay_bundle(chain, decode(BlockBundle, bundle))


def _without(work: Callable[[], object], count: int) -> float:
    with mock.patch.object(native, "library", None):
        return cpu(work, items=count)


def _read_and_check(message: bytes) -> None:
    actions = decode(Actions, message).actions
    accepted = set(accepted_quickly(actions, WORLD, ()))
    for action in actions:
        if envelope_id(action) not in accepted:
            check_envelope(action, WORLD)
