"""Set reconciliation: two nodes find the difference of their sets, with traffic proportional to that difference.

This implements the rateless invertible Bloom lookup table of Yang, Gilad and Alizadeh, "Practical Rateless Set
Reconciliation" (SIGCOMM 2024). Each item is identified by a 64-bit *label*. A *sketch* is a list of cells, each the XOR
of the items mapped to it. Every item maps to cell 0 and to ever fewer of the later cells, at positions that depend only
on its label.

The XOR of two nodes' sketches is the sketch of the items that only one of them has. It is decoded by peeling: a cell
with a single item reveals that item's label, and removing the item from its other cells exposes further single items.

About 1.5 cells per differing item suffice. The size of the difference is not known in advance, so the peer sends more
cells until decoding succeeds. This works because a shorter sketch is a prefix of a longer one.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from math import isqrt
from typing import Annotated

from agentworld_core.codec import U64, Hash, bytes_up_to, items_up_to, message
from agentworld_core.errors import MalformedEncoding

LABEL_BYTES = 8
CELL_BYTES = LABEL_BYTES + 4
"""A cell holds a label and its checksum. The checksum distinguishes a single item from the XOR of several."""
MAX_WANTED = 256
MAX_CELLS = 65_536
_MASK = 2**64 - 1


@message(75, "compare_set")
class CompareSet:
    """A set reconciliation request: it compares digests, and asks for more sketch cells or for specific items."""

    digest: Hash  #: digest of the requester's set
    known_cells: U64  #: number of cells of the peer's sketch that the requester already has
    #: concatenated labels of the requested items; empty to request more cells
    wanted: Annotated[bytes, bytes_up_to(MAX_WANTED * LABEL_BYTES)]


@message(76, "set_difference")
class SetDifference:
    """The response to CompareSet. It is omitted if both sets are equal."""

    digest: Hash  #: digest of the peer's set, to which the cells belong
    cells: Annotated[bytes, bytes_up_to(MAX_CELLS * CELL_BYTES)]  #: next cells of the peer's sketch
    #: requested items, encoded
    items: Annotated[tuple[Annotated[bytes, bytes_up_to(64 * 1024)], ...], items_up_to(MAX_WANTED)]


def sketch(labels: Iterable[int], size: int) -> list[int]:
    """Return the first ``size`` cells of the sketch of the set with these item labels."""
    cells = [0] * size
    for label in labels:
        _toggle(cells, label)
    return cells


def decode_sketch(cells: list[int]) -> set[int] | None:
    """Recover the item labels from a sketch by peeling, or return None if the sketch has too few cells.

    The list ``cells`` is modified in place.
    """
    labels: set[int] = set()
    candidates = [cell for cell in cells if cell]
    # Peel each label only once. A false label passes the checksum with probability 2**-32, and could loop forever.
    while candidates:
        cell = candidates.pop()
        label = cell >> 32
        if cell == _cell(label) and label not in labels:
            labels.add(label)
            candidates += _toggle(cells, label)
    return None if any(cells) else labels


def next_size(known: int) -> int:
    """Return the total number of sketch cells that a peer with ``known`` cells should have after the next response."""
    # Growing by half needs few round trips, and at most a third of the cells are sent unnecessarily.
    return min(known + max(32, known // 2), MAX_CELLS)


def cells_to_bytes(cells: Iterable[int]) -> bytes:
    """Serialize sketch cells for the wire, as concatenated big-endian integers."""
    return b"".join(cell.to_bytes(CELL_BYTES, "big") for cell in cells)


def unpack_integers(data: bytes, width: int) -> list[int]:
    """Split received cells or labels into big-endian integers of ``width`` bytes each.

    Raises MalformedEncoding if the last one is truncated.
    """
    if len(data) % width:
        raise MalformedEncoding(f"the length must be a multiple of {width} bytes")
    return [int.from_bytes(data[start : start + width], "big") for start in range(0, len(data), width)]


def _toggle(cells: list[int], label: int) -> list[int]:
    """XOR an item into its cells, which adds or removes it, and return the new values of these cells."""
    value = _cell(label)
    changed = []
    for index in _cell_indexes(label, len(cells)):
        cells[index] ^= value
        changed.append(cells[index])
    return changed


def _cell(label: int) -> int:
    """Return the cell value of a single item: its label, followed by a checksum that is not linear under XOR."""
    return label << 32 | _mix(label + 0x9E3779B97F4A7C15) >> 32


def _cell_indexes(label: int, size: int) -> Iterator[int]:
    """Yield the indexes below ``size`` of the cells that an item maps to.

    Cell i is chosen with probability 1 / (1 + i/2). We jump directly to the next chosen cell, so skipped cells cost
    nothing.
    """
    index, state = 0, _mix(label)
    while index < size:
        yield index
        state = (state * 6364136223846793005 + 1442695040888963407) & _MASK
        root = isqrt(state) + 1
        # Sample the gap to the next cell by inverting its distribution. Use integers, as all nodes must agree exactly.
        index += -((2 * index + 3) * (2**32 - root) // -(2 * root)) or 1


def _mix(number: int) -> int:
    """Hash a 64-bit integer with the finalizer of SplitMix64."""
    number &= _MASK
    number = (number ^ number >> 30) * 0xBF58476D1CE4E5B9 & _MASK
    number = (number ^ number >> 27) * 0x94D049BB133111EB & _MASK
    return number ^ number >> 31
