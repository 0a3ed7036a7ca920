"""Compute the key of a run: a hash of the model's name, the seed and the parameters."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from agentworld.sweeps.inputs import hash_text
from agentworld.sweeps.memory import Memory


def compute_keys(memory: Memory, runs: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the keys of a sweep's runs. Raises ValueError if the model or a parameter cannot be identified."""
    memory.add_model()
    values = {id(value): (name, value) for run in runs for name, value in run.items()}
    hashes = {address: memory.add(value, f"the parameter {name}") for address, (name, value) in values.items()}
    if memory.problems:
        remedy = "create that object inside the model, from plain values such as numbers and strings"
        raise ValueError(f"results cannot be kept, because {memory.problems[0]}; {remedy}")
    keys, repeats = [], Counter[str]()
    for run in runs:
        arguments = repr(sorted((name, hashes[id(value)]) for name, value in run.items()))
        repeats[arguments] += 1  # equal runs are replicates, which differ if the model calls a language model
        keys.append(hash_text((memory.model_name, arguments, repeats[arguments])))
    return keys
