"""The options ``--seed`` and ``--fuel-limit`` of the commands that create a world without a manifest."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from agentworld_core.errors import InvalidField
from agentworld_core.messages import MAX_SEED_CHARACTERS, Parameters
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
        help="Fuel (computation budget) for one call of a rule in the new world.",
    ),
]


def genesis_fields(seed: str | None, fuel_limit: int | None) -> dict[str, Any]:
    """Return the fields of ``spec.genesis`` for the options that were given. Raises InvalidField for a bad seed."""
    if seed is not None and not 0 < len(seed) <= MAX_SEED_CHARACTERS:
        raise InvalidField(f"must have 1 to {MAX_SEED_CHARACTERS} characters", field="--seed")
    fields = {"randomSeed": seed, "fuelLimit": fuel_limit}
    return {name: value for name, value in fields.items() if value is not None}


def check_genesis_options(parameters: Parameters, seed: str | None, fuel_limit: int | None, *, remedy: str) -> None:
    """Raise InvalidField if an option differs from the genesis of an existing world, where it would have no effect."""
    for option, given, actual in (
        ("--seed", seed, parameters.random_seed),
        ("--fuel-limit", fuel_limit, parameters.fuel_limit),
    ):
        if given is not None and given != actual:
            raise InvalidField("the world was created with another value", field=option, value=given, remedy=remedy)
