"""The options ``--seed`` and ``--fuel-limit`` of the commands that create a world without a manifest."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from agentworld_core.errors import InvalidField
from agentworld_core.messages import MAX_SEED_CHARACTERS
from agentworld_core.world.modules.fuel import MAX_FUEL_LIMIT, MIN_FUEL_LIMIT

Seed = Annotated[
    str | None,
    typer.Option(
        "--seed",
        metavar="TEXT",
        help="Seed of the new world's random numbers. Anyone who knows or guesses it can predict them.",
    ),
]
FuelLimit = Annotated[
    int | None,
    typer.Option(
        "--fuel-limit",
        metavar="FUEL",
        min=MIN_FUEL_LIMIT,
        max=MAX_FUEL_LIMIT,
        help="Fuel (computation budget) for one call of a rule.",
    ),
]


def genesis_fields(seed: str | None, fuel_limit: int | None) -> dict[str, Any]:
    """Return the fields of ``spec.genesis`` for the options that were given. Raises InvalidField for a bad seed."""
    if seed is not None and not 0 < len(seed) <= MAX_SEED_CHARACTERS:
        raise InvalidField(f"must have 1 to {MAX_SEED_CHARACTERS} characters", field="--seed")
    fields = {"randomSeed": seed, "fuelLimit": fuel_limit}
    return {name: value for name, value in fields.items() if value is not None}
