"""The CPU time of a study with 1,000 agents, relative to one with 100."""

from __future__ import annotations

import gc
import json
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import Any

from agentworld.studies import Study
from tests.bench.report import CPU_TIME, Result

ROUNDS = 2
GOAL = 1 / 12
RULES = '''"""Each agent works, and all agents hear of it."""
from agentworld import emit, on, rows

done = rows("done")

@on("work.do")
def do(state, action):
    done[action.actor] = done.get(action.actor, 0) + 1
    emit("work.done", agent=action.actor)
'''


def measure_study(work_dir: Path, quick: bool) -> list[Result]:
    """Run whole studies of two rounds, from the registration to the archive, with a model that answers at once.

    Each turn commits an action that writes a row and emits a public event. An untimed study builds the rules first,
    because a fixed cost would improve the ratio. The two sizes alternate in five pairs.

    A view or an event that lists all agents would scale worse, because it makes every prompt longer.
    """
    few, many, pairs = (2, 4, 1) if quick else (100, 1000, 5)
    rules = work_dir / "work.py"
    rules.write_text(RULES, encoding="utf-8")
    time_study(rules, 1)
    runs = [
        {count: time_study(rules, count) for count in sorted((few, many), reverse=pair % 2 == 1)}
        for pair in range(pairs)
    ]
    result = Result(
        id="study",
        case=f"Study of {many:,} agents with a scripted model: CPU time of {ROUNDS} rounds",
        ours=median(run[many] for run in runs),
        unit="s",
        peer=f"{few:,} agents",
        theirs=median(run[few] for run in runs),
        ratios=[run[few] / run[many] for run in runs],
        quantity=CPU_TIME,
        goal=GOAL,
    )
    return [result]


def time_study(rules: Path, count: int) -> float:
    """Return the CPU seconds of a study. Every turn must have reached the world."""

    async def model(_request: dict[str, Any]) -> str:
        return json.dumps({"call": {"tool": "work_do", "arguments": {}}})

    agents = [f"agent-{number}" for number in range(count)]
    with tempfile.TemporaryDirectory(dir=rules.parent) as directory:
        gc.collect()  # a small study must not pay for the garbage of a large one
        started = time.process_time()
        result = Study(rules, agents, tools=["work_do"], rounds=ROUNDS).run(directory, model)
        seconds = time.process_time() - started
    assert result.world.rows("work", "done") == dict.fromkeys(agents, ROUNDS)
    return seconds
