"""Plant one ordinary mistake at a time in the manual's experiments and in the examples.

With default settings, each run must end in an error that names the mistake, or give the intended result. A warning is
neither, so every warning fails the test.
"""

import contextlib
import io
from typing import NamedTuple

import pytest

from agentworld.parameters import literal_values
from agentworld.views import cached_description
from agentworld.world import World
from agentworld_client.description import example
from agentworld_core.errors import InvalidField, NotFound
from tests.readme import ROOT, code_block, code_blocks

EXPERIMENTS, FORKS = "docs/guides/experiments.md", "docs/guides/forks.md"
POND, FIRST_RUN = code_blocks("Run a simulation", "python", page=EXPERIMENTS)
VIRUS, EPIDEMIC = code_blocks("Start from data", "python", page=EXPERIMENTS)
SWEEP = code_block("Run a parameter sweep", "python", page=EXPERIMENTS)
FORK = code_block("Fork an in-process world", "python", page=FORKS)
PROGRAMS = {
    "run": FIRST_RUN,
    "fast": code_block("Run faster", "python", page=EXPERIMENTS).replace('world.verify("pond.tar")', ""),
    "data": EPIDEMIC.replace("10_000)", "300)").replace("ms=300", "ms=3_000"),
    "agents": code_block("Test agent programs", "python", page=EXPERIMENTS),
    "sweep": SWEEP.replace(", number_processes=2", "")
    .replace("range(20)", "range(2)")
    .replace("=seed)", "=seed, fast=True)"),
    "fork": FORK.replace("range(10)", "range(2)"),
    "environment": "\n".join(code_blocks("Train agents with reinforcement learning", "python", page=EXPERIMENTS)),
    "study": """
from agentworld.studies import Study

async def model(request):
    return '{"call": {"tool": "pond_fish", "fish": 5}}'

print(Study("pond.py", ["ada", "bob"], rounds=6).run("study", model).rounds)
""",
}
POND_WITH_PARAMETERS = (
    POND.replace('start({"stock": 1_000})', 'STOCK = 1_000\nSHARE = 10\nSPARE = 0\nstart({"stock": STOCK})')
    .replace('pond["stock"] // 10:', 'pond["stock"] // SHARE:')
    .replace('action):\n    wanted = action.payload["fish"]', "action, fish: int):\n    wanted = fish")
)


ON_EVENT = POND.replace(" on, ", " on, on_event, ")


class Mistake(NamedTuple):
    """A replacement in a program or in its rules. ``named`` must be in the error, or is None for the same result."""

    program: str
    old: str
    new: str
    named: str | None
    rules: str = POND


ANY_RUN = ("run", "fast", "agents", "sweep", "fork", "environment")
STEPPED = ("run", "fast", "sweep", "fork")
MISTAKES = [
    *(Mistake(program, '"pond.fish", fish=', '"pond.fish", fsh=', "fsh") for program in STEPPED),
    *(Mistake(program, '"pond.fish", fish=', '"pond.fish", bait=1, fish=', "bait") for program in STEPPED),
    *(Mistake(program, 'action("pond.fish"', 'action("pond.fsh"', "pond.fsh") for program in STEPPED),
    *(Mistake(program, "chance(10) // 100", "chance(10) // 0", "ZeroDivisionError") for program in STEPPED),
    *(Mistake(program, 'pond["stock"] -= wanted', 'pond = {"stock": 0}', "pond") for program in (*ANY_RUN, "study")),
    *(Mistake(program, "emit(", "emitt(", "emitt") for program in (*ANY_RUN, "study")),
    *(Mistake(program, ", fish=50)", ")", "needs fish") for program in ("run", "fast")),
    *(Mistake(program, "fish=50", "fish=50.0", "whole number", POND_WITH_PARAMETERS) for program in ("run", "fast")),
    Mistake("run", "fish=50", 'fish="50"', "TypeError"),
    Mistake("run", '[ada.action("pond.fish", fish=50)], ms=10_000', "", "@every_beat"),
    Mistake("run", "ms=10_000", "10_000", "positional"),
    Mistake("run", "seed=7", "sead=7", "sead"),
    Mistake("run", "seed=7", "seed=7, SHAER=5", "SHAER", POND_WITH_PARAMETERS),
    Mistake("run", "seed=7", 'seed=7, SHARE="5"', "SHARE", POND_WITH_PARAMETERS),
    Mistake("run", "seed=7", "seed=7, SPARE=5", "SPARE", POND_WITH_PARAMETERS),
    Mistake("run", 'module_state("pond")', 'module_state("pnod")', "pnod"),
    Mistake("run", 'world.agent("ada")', 'world.agent("Ada")', "Ada"),
    Mistake(
        "run", "every_beat(10)\ndef grow(pond)", 'on_event("step.baet")\ndef grow(pond, event)', "step.baet", ON_EVENT
    ),
    Mistake("data", '"virus.nodes"', '"virus.node"', "node"),
    Mistake("data", '"ill": node', '"il": node', "ill"),
    Mistake("data", 'events("virus.infected")', 'events("virus.infect")', "virus.infect"),
    Mistake("agents", "fish=10", "fsh=10", "fish"),
    Mistake("agents", "        await me.register()\n", "", "regist"),
    Mistake("sweep", "seed=seed, ", "", "seed"),
    Mistake("sweep", '{"fish": [', '{"fsh": [', "fsh"),
    Mistake("sweep", '{"fish": [', '{"seed": 1, "fish": [', "seed"),
    Mistake("sweep", 'table("pond.caught")', 'table("pond.cought")', "pond.cought"),
    Mistake("sweep", "    return {", "    {", "None"),
    Mistake("fork", '{fish}")', '{fish}", STOCK=10)', "STOCK", POND_WITH_PARAMETERS),
    Mistake("fork", '{fish}")', '{fish}", beat_ms=500)', "beat_ms"),
    Mistake("fork", '{fish}")', '{fish}", ["pond2.py"])', "pond2"),
    Mistake("fork", '{fish}")', '{fish}", ["pond.py"])', None, POND_WITH_PARAMETERS),
    Mistake("environment", '{"fish": int(choice)}', '{"fsh": int(choice)}', "fsh"),
    Mistake("environment", '{event.data["agent"]:', '{event.data["agent"].title():', "Ada"),
    Mistake("study", "rounds=6", "round=6", "round"),
    Mistake("study", "pond_fish", "pond_fsh", "turn"),
]


@pytest.fixture
def run(tmp_path_factory, save_script):
    """Return a function that runs a program in a new directory, and returns its output."""

    def run_program(program, rules):
        directory = tmp_path_factory.mktemp("program")
        for name, source in {"pond.py": rules, "pond2.py": rules, "virus.py": VIRUS}.items():
            (directory / name).symlink_to(save_script(name, source))
        with contextlib.chdir(directory), contextlib.redirect_stdout(io.StringIO()) as output:
            exec(compile(program, "program", "exec"), {"__name__": "__main__"})
        return output.getvalue()

    return run_program


@pytest.mark.real_time
@pytest.mark.parametrize("name", PROGRAMS)
def test_each_program_works_without_a_mistake(name, run):
    assert run(PROGRAMS[name], POND)


@pytest.mark.real_time
@pytest.mark.parametrize("mistake", MISTAKES, ids=lambda mistake: f"{mistake.program}-{mistake.new or mistake.old}")
def test_a_mistake_in_the_manual_ends_in_an_error_or_in_the_intended_result(mistake, run):
    program = PROGRAMS[mistake.program]
    if mistake.program == "fork" and mistake.rules is POND_WITH_PARAMETERS:
        program = program.replace("seed=7", "seed=7, SHARE=20")
    assert mistake.old in program + mistake.rules, "the manual has changed"
    planted = [text.replace(mistake.old, mistake.new) for text in (program, mistake.rules)]
    if mistake.named is None:
        assert run(*planted) == run(program, mistake.rules)
        return
    with pytest.raises(Exception, match=mistake.named) as raised:
        run(*planted)
    assert not isinstance(raised.value, Warning)


EXAMPLES = [
    ROOT / "examples" / name
    for name in (
        "lake/lake.py",
        "town/town.py",
        "fishery/fishery.py",
        "werewolf/werewolf.py",
        "tournament/dilemma.py",
        "boltzmann/wealth.py",
        "wolf_sheep/meadow.py",
    )
]


def malformed_payloads(schema):
    """Yield each payload with one mistake, and the field that the error must name."""
    valid = example(schema)
    yield {**valid, "misspelled": 1}, "misspelled"
    for name, value in valid.items():
        yield {other: item for other, item in valid.items() if other != name}, name
        yield {**valid, name: [value] if isinstance(value, str) else str(value)}, name


@pytest.mark.parametrize("script", EXAMPLES, ids=lambda path: path.name)
def test_each_malformed_action_of_an_example_raises(script):
    for world in (World(script), World(script, fast=True)):
        agent, description = world.agent("ada"), cached_description(world._chain.state.tree)
        height = world.height
        kinds = description["modules"][script.stem]["actions"] | {"agent.move": description["actions"]["agent.move"]}
        for kind, schema in kinds.items():
            with pytest.raises(NotFound, match=f"{kind}x"):
                world.step([agent.action(f"{kind}x")])
            for payload, field in malformed_payloads(description["actions"].get(kind, schema)):
                with pytest.raises(InvalidField, match=field):
                    world.step([agent.action(kind, **payload)])
        assert world.height == height


@pytest.mark.parametrize("script", EXAMPLES, ids=lambda path: path.name)
def test_each_parameter_of_an_example_is_accepted_but_not_when_misspelled(script):
    values = literal_values(script, script.read_bytes())
    World(script, fast=True, **values)
    for name in values:
        with pytest.raises(InvalidField, match=f"{name}X"):
            World(script, fast=True, **{f"{name}X": 1})
