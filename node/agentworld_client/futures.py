"""Comparison of a world with the one that it goes on from, or of two that go on from the same place.

All their blocks are others, since each world signs for itself. What can be the same is what agents do, in its order,
and what comes of it.
"""

from __future__ import annotations

import dataclasses
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import suppress
from typing import Any

from agentworld_client.documents import document, receipt_document
from agentworld_client.errors import VerificationFailed
from agentworld_client.history import state_at
from agentworld_client.source import WorldSource
from agentworld_core.codec import Value, decode, decode_value
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import HashMismatch, MalformedEncoding
from agentworld_core.ledger.first_state import FirstState, first_state, keys_in, with_keys
from agentworld_core.ledger.genesis import genesis_hash, genesis_state
from agentworld_core.messages import ActionEnvelope, Genesis, Receipt, ReceiptList, manifest_of, split_modules

RECEIPTS_LIMIT = 64 * 1024 * 1024


@dataclass(frozen=True, kw_only=True)
class Deed:
    """An action of a world, and what came of it."""

    action: ActionEnvelope
    receipt: Receipt

    def is_like(self, other: Deed) -> bool:
        """True when the same agent did the same in another world, and the same came of it."""
        return self._told() == other._told()

    def _told(self) -> tuple[object, ...]:
        action, receipt = self.action, self.receipt
        outcome = (receipt.ok, receipt.code, receipt.message, receipt.results)
        return action.actor_id, action.action_kind, action.payload_cbor, outcome

    def as_dict(self) -> dict[str, Any]:
        """The JSON form: the receipt, and what was done."""
        action = self.action
        payload: Value = action.payload_cbor
        with suppress(MalformedEncoding):  # which the world has refused
            payload = decode_value(action.payload_cbor)
        done = {"actor_id": action.actor_id, "kind": action.action_kind, "payload": document(payload)}
        return {**receipt_document(self.receipt), **done}


@dataclass(frozen=True, kw_only=True)
class Futures:
    """Where two worlds were one, and since then the number of their actions that are alike, and the first that are not.

    ``worlds`` are their ids, ``modules`` the rules that each began with instead of those from before. With
    ``other_keys`` the agents of the later world are shown to have other keys than in the earlier one.
    """

    origin: FirstState
    worlds: tuple[str, str]
    modules: tuple[tuple[str, ...], tuple[str, ...]]
    alike: int
    parted: tuple[Deed, Deed] | None
    other_keys: bool = False

    def as_dict(self) -> dict[str, Any]:
        """The JSON form."""
        names = ("world_id", "genesis_hash", "height", "state_root")
        return {
            "origin": {name: getattr(self.origin, name) for name in names},
            "worlds": list(self.worlds),
            "modules": [list(names) for names in self.modules],
            "other_keys": self.other_keys,
            "alike": self.alike,
            "parted": None if self.parted is None else [deed.as_dict() for deed in self.parted],
        }


async def compare_futures(
    one: WorldSource, other: WorldSource, *, progress: Callable[[int, int], None] = lambda _done, _goal: None
) -> Futures | None:
    """Returns what two worlds have in common, None unless one goes on from the other, or both from the same place.

    Raises VerificationFailed when the earlier world has another state there than the later one says.
    """
    documents = await one.genesis(), await other.genesis()
    firsts = first_state(documents[0]), first_state(documents[1])
    hashes = genesis_hash(documents[0]), genesis_hash(documents[1])
    match firsts:
        case (FirstState() as origin, _) if origin.genesis_hash == hashes[1]:
            root, starts = await _checked(origin, other, documents[1]), (1, origin.height + 1)
        case (_, FirstState() as origin) if origin.genesis_hash == hashes[0]:
            root, starts = await _checked(origin, one, documents[0]), (origin.height + 1, 1)
        case (FirstState() as origin, FirstState() as second) if _place(origin) == _place(second):
            root, starts = origin.state_root, (1, 1)
        case _:
            return None
    alike, parted = 0, None
    deeds = _deeds(other, starts[1])
    async for deed in _deeds(one, starts[0]):
        counterpart = await anext(deeds, None)
        if counterpart is None:
            break
        if not deed.is_like(counterpart):
            parted = deed, counterpart
            break
        alike += 1
        progress(alike, alike)
    return Futures(
        origin=dataclasses.replace(origin, state_root=root),
        other_keys=root != origin.state_root,
        worlds=(documents[0].world_id, documents[1].world_id),
        modules=(_new_modules(documents[0], starts[0]), _new_modules(documents[1], starts[1])),
        alike=alike,
        parted=parted,
    )


def name_of(manifest: Mapping[str, Value]) -> str:
    """Returns the id and the version of a module."""
    return f"{manifest['module_id']!s} {manifest['version']!s}"


def _place(first: FirstState) -> tuple[str, int]:
    return first.genesis_hash, first.height


def _new_modules(genesis: Genesis, start: int) -> tuple[str, ...]:
    """Returns the modules of a world that is compared from its first block on."""
    if start > 1 or first_state(genesis) is None:
        return ()
    manifests = [manifest_of(module, "modules") for module in split_modules(genesis.modules)[0]]
    return tuple([name_of(manifest) for manifest in manifests])


async def _checked(origin: FirstState, source: WorldSource, genesis: Genesis) -> str:
    """Returns the state root of the earlier world where the later one begins."""
    height = origin.height
    found = (await source.block(height)).block.state_root if height else genesis_state(genesis).root
    if found == origin.state_root:
        return found
    # In a program the agents have other keys. With their own ones it must be that very state.
    if with_keys(origin, keys_in(await state_at(source, genesis, height))).state_root != found:
        says = f"the state root there is {found}, and the other world says that it goes on from {origin.state_root}"
        raise VerificationFailed(says, height=height, cause_code=HashMismatch.code, place="block.state_root")
    return found


async def _deeds(source: WorldSource, start: int) -> AsyncIterator[Deed]:
    """Yields all actions from a height on, in their order."""
    while bundles := await source.blocks(start):
        for bundle in bundles:
            if bundle.batch.actions:
                data = await source.blob(bundle.block.receipts_root)
                receipts = decode(ReceiptList, data, limit=RECEIPTS_LIMIT).receipts
                if [item.action_id for item in receipts] != [item.action_id for item in bundle.batch.actions]:
                    says = "the receipts are not those of the actions"
                    raise VerificationFailed(says, height=bundle.block.height, place="block.receipts_root")
                for action, receipt in zip(bundle.batch.actions, receipts, strict=True):
                    yield Deed(action=action, receipt=receipt)
        start += len(bundles)
