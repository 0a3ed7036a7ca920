"""Shorten delays in the processes that a test starts, which ``monkeypatch`` cannot reach."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from pathlib import Path
from types import ModuleType, SimpleNamespace

STARTUP_DIR = Path(__file__).with_name("short_delays")


def build_environment(
    delays: dict[ModuleType, dict[str, float]], shorten: Callable[..., None] = setattr
) -> dict[str, str]:
    """Return the variables with which a process and its children use these values for the constants of each module.

    Pass the fixture ``shorten``, unless several tests share the process. In `make long`, it also runs the test with
    the defaults, and there are no variables then.
    """
    for module, values in delays.items():
        assert values.keys() <= vars(module).keys(), f"{module.__name__} lacks one of {', '.join(values)}"
    variables = {
        "PYTHONPATH": os.pathsep.join(filter(None, [str(STARTUP_DIR), os.environ.get("PYTHONPATH")])),
        "SHORT_DELAYS": json.dumps({module.__name__: values for module, values in delays.items()}),
    }
    chosen = SimpleNamespace(variables={})
    shorten(chosen, "variables", variables)
    return dict(chosen.variables)
