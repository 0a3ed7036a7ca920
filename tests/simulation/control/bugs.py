"""Planted bugs for the simulator of the control plane. Each is a fault that release 0.5.0 had."""

from __future__ import annotations

from tests.simulation.command import Simulator
from tests.simulation.control.edits import EDITS
from tests.simulation.control.oracles import ORACLES
from tests.simulation.control.runner import simulate

BUGS = []

SIMULATOR = Simulator(
    "simulate-control",
    simulate,
    BUGS,
    budget=60,
    about={"edits": {name: item.run.__doc__ for name, item in EDITS.items()}, "oracles": ORACLES},
)
