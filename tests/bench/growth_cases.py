"""The cases of the subject ``growth``. Each gets a size and a meter, and runs in an empty directory.

A case imports its large libraries itself, so that they do not count for the memory of the others.
"""

from __future__ import annotations

import asyncio
import copy
import json
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from typer.testing import CliRunner

from agentworld.debugging import find_changes
from agentworld.experiments import DataCollector, batch_run
from agentworld.history import read_history
from agentworld.world import World
from agentworld_cli.app import app
from agentworld_client.mcp.usage import usage_table
from tests.bench.growth import FACTOR, Meter
from tests.bench.processes import free_ports

LIBRARY = '''"""Readers borrow books, and the library counts the loans."""
from agentworld import emit, every_beat, on, rows, start, view

FINE = 2
readers, books = rows("readers"), rows("books")
start({"loans": 0})

@on("library.borrow")
def borrow(state, action, title: str):
    """Borrows a book."""
    readers[action.actor] = {"title": title, "fines": readers.get(action.actor, {"fines": 0})["fines"] + FINE}
    state["loans"] += 1
    emit("library.lent", reader=action.actor, title=title)

@every_beat(1)
def count(state):
    emit("library.counted", loans=state["loans"])

@view
def card(state, agent):
    return {"card": readers.get(agent)}
'''
HANDLER = '''
@on("big.do{0}")
def do{0}(state, action, amount: int):
    """Adds to the total {0}."""
    state["total{0}"] = state.get("total{0}", 0) + amount
    emit("big.done{0}", amount=amount)
'''
HELPER = """
def help{0}(state, amount):
    entry = state.setdefault("entry{0}", {{"sum": 0}})
    total = entry["sum"] + amount
    entry["sum"] = total
    return total
"""
STATEMENTS = '    entry{0} = state.setdefault("entry{0}", {{}})\n    entry{0}["sum"] = amount\n'
TABLE = 'table{0} = rows("table{0}")\ndef find{0}(key):\n    return table{0}.get(key) or find{1}(key)\n'
HEAD = "from agentworld import emit, on, rows, start\n"
API = {"apiVersion": "agentworld.dev/v1alpha1"}
FEW = 4  # the length of the dimension that does not grow


def write(name: str, text: str) -> str:
    Path(name).write_text(text, encoding="utf-8")
    return name


def write_library() -> str:
    return write("library.py", LIBRARY)


def name_readers(count: int) -> list[str]:
    return [f"reader-{number}" for number in range(count)]


def call_each(meter: Meter, steps: dict[str, Callable[[], object]], **options: Any) -> None:
    for name, step in steps.items():
        with meter(name, **options):
            step()


def run_command(line: str) -> None:
    result = CliRunner().invoke(app, line.split(), catch_exceptions=False)
    assert result.exit_code == 0, f"{line}: {result.output[-2000:]}"


def run_commands(meter: Meter, *lines: str, suffix: str = "", **options: Any) -> None:
    call_each(meter, {f"`{line}`": partial(run_command, f"{line} {suffix}") for line in lines}, **options)


def play(world: World, *, agents: int, steps: int) -> World:
    readers = world.agents(name_readers(agents))
    for step in range(steps):
        world.step([reader.action("library.borrow", title=f"Volume {step}") for reader in readers], ms=1000)
    return world


def use_world(size: int, meter: Meter, *, grows: str, **mode: bool) -> None:
    shape = {"agents": FEW, "steps": FEW, grows: size}
    world = World(write_library(), seed=1, **mode)
    data = DataCollector(world, agents=lambda world: world.rows("library", "readers"))
    steps = {
        "step": lambda: play(world, **shape),
        "act": lambda: [world.agent("reader-0").act("library.borrow", title="Atlas") for _ in range(size // FEW)],
        "events": lambda: world.events("library.*"),
        "table": lambda: world.table("library.lent"),
        "view": lambda: [world.view(f"reader-{number % shape['agents']}") for number in range(size)],
        "history": lambda: world.history("library", "readers", heights=range(1, shape["steps"])),
        "DataCollector": lambda: ([data.collect() for _ in range(shape["steps"])], data.agent_table()),
        "copy": lambda: copy.deepcopy(world),
        "fork": lambda: world.fork("other", FINE=3),
        "verify": world.verify,
    }
    call_each(meter, steps)
    if not mode.get("fast"):
        with meter("export", stores="world.tar"):
            world.export("world.tar")


def use_connections(size: int, meter: Meter) -> None:
    async def borrow(world: World) -> None:
        async with world.connect(agents=name_readers(size)) as agents:
            await asyncio.gather(*(agent.register() for agent in agents))
            await asyncio.gather(*(agent.act("library.borrow", title="Atlas") for agent in agents))
            await asyncio.gather(*(agent.view() for agent in agents))

    world = World(write_library(), seed=1)
    with meter("connect, act and view"):
        asyncio.run(borrow(world))


def use_pettingzoo(size: int, meter: Meter, *, grows: str) -> None:
    from gymnasium import spaces

    from agentworld.pettingzoo import WorldEnv

    class Library(WorldEnv):
        def action(self, _agent: str, choice: int) -> tuple[str, dict[str, str]]:
            return "library.borrow", {"title": str(choice)}

        def encode_view(self, _view: object) -> int:
            return 0

        def rewards(self, events: list[Any]) -> dict[str, int]:
            return {event.data["reader"]: 1 for event in events if event.name == "library.lent"}

    shape, space = {"agents": FEW, "steps": FEW, grows: size}, spaces.Discrete(2)
    readers, rounds = name_readers(shape["agents"]), shape["steps"]
    env = Library(write_library(), readers, action_space=space, observation_space=space, rounds=rounds, fast=True)
    with meter("episode"):
        env.reset(seed=1)
        while env.agents:
            env.step(dict.fromkeys(env.agents, 1))


def use_rows(size: int, meter: Meter) -> None:
    import pandas

    frame = pandas.DataFrame({"author": f"Author {number % 97}", "pages": number} for number in range(size))
    rules, rows = write_library(), {"library.books": frame}
    with meter("fast World(rows=)"):
        World(rules, seed=1, rows=rows, fast=True)
    with meter("World(rows=)"):
        world = World(rules, seed=1, rows=rows)
    play(world, agents=2, steps=2).export("world.tar")
    play(World(rules, seed=1, rows=rows), agents=2, steps=3).export("other.tar")
    with meter("rows"):
        world.rows("library", "books")
    run_commands(meter, "inspect rows library books", "compare other.tar", "diff 0 2", suffix="--source world.tar")


def use_archive(size: int, meter: Meter, *, grows: str) -> None:
    world = play(World(write_library(), seed=1), **{"agents": FEW, "steps": FEW, grows: size})
    world.export("world.tar")
    play(world, agents=1, steps=1).export("other.tar")
    lines = ["events", "events --agent reader-1", "events --row readers/reader-1"]
    lines += ["inspect rows library readers", "inspect block 2", "inspect view reader-1 --from 1", "compare other.tar"]
    lines += ["debug --from 1 library.py", "export copy.tar", "fork --as other --data fork"]
    run_commands(meter, *lines, suffix="--source world.tar")
    with meter("`diff`"):
        run_command(f"diff 0 {world.height} --source other.tar")
    run_commands(
        meter, "verify world.tar --jobs 1", "import world.tar --node-data node", "store check --node-data node"
    )
    steps = {
        "read_history": lambda: list(read_history("world.tar", table="readers")),
        "from_source": lambda: World.from_source("world.tar"),
        "find_changes": lambda: find_changes("world.tar", ["library.py"]),
    }
    call_each(meter, steps)


def use_web_ui(size: int, meter: Meter, *, grows: str) -> None:
    def fetch(route: str) -> None:
        headers = {"Accept": "application/json", "Authorization": f"Bearer {link.fragment.partition('token=')[2]}"}
        request = urllib.request.Request(f"http://{link.netloc}/v1/{route}", headers=headers)
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60) as response:
            response.read()

    world = play(World(write_library(), seed=1), **{"agents": FEW, "steps": FEW, grows: size})
    with closing(world.show()) as shown:
        link, meter.servers = urlsplit(shown.url), [shown._process.pid]
        run_command(f"inspect block {world.height} --gateway {shown.url}")  # the page has all blocks from here on
        routes = ["timeline", "events", "events?agent=reader-1", "state?limit=4096", "state?limit=4096&height=2"]
        call_each(meter, {f"/v1/{route}": partial(fetch, route) for route in routes})
        pages = ["status", "description", "state?prefix=agent/&limit=2", "state/agent/reader-1"]
        call_each(meter, {f"/v1/{route}": partial(fetch, route) for route in pages}, job=1)


def use_sweep(size: int, meter: Meter, *, grows: str) -> None:
    shape = {"runs": FEW, "columns": FEW, "values": 1, "rows": 1, grows: size}
    parameters = {"rules": str(Path(write_library()).resolve()), "columns": shape["columns"], "rows": shape["rows"]}
    parameters["fine"] = range(shape["values"])
    sweep = partial(batch_run, run_season, parameters, iterations=shape["runs"], results="results")
    call_each(meter, {"run": sweep, "resume": sweep}, stores="results")


def run_season(seed: int, rules: str, columns: int, *, rows: int, fine: int) -> list[dict[str, int]]:
    loans = play(World(rules, seed=seed, fast=True, FINE=fine), agents=2, steps=2).module_state("library")["loans"]
    return [{f"loans{number}": loans + row for number in range(columns)} for row in range(rows)]


def recall_messages(turn: Any) -> list[Any]:
    return [{"role": "system", "content": turn.instructions}, *turn.history, {"role": "user", "content": "Choose."}]


def recall_text(turn: Any) -> str:
    return "\n".join([f"Round {turn.round}", *(message["content"] for message in turn.history), turn.observation])


def use_study(size: int, meter: Meter, *, grows: str, prompt: Any) -> None:
    from agentworld.studies import Study, read_turns

    async def model(request: dict[str, Any]) -> str:
        return json.dumps({"call": {"tool": "library_borrow", "arguments": {"title": f"Volume {request['seed']}"}}})

    shape = {"agents": FEW, "rounds": 2, grows: size}
    study = Study(write_library(), name_readers(shape["agents"]), prompt=prompt, rounds=shape["rounds"])
    with meter("run", stores="run"):
        study.run("run", model)
    call_each(meter, {"rerun": partial(study.rerun, "run"), "read_turns": partial(read_turns, "run")})
    run_commands(meter, "transcripts run --source run/world.tar")
    # A history in the text of a prompt is printed with each turn.
    run_commands(meter, "transcripts run --agent reader-1", job=FACTOR**2 if prompt is recall_text else FACTOR)


def use_mcp(size: int, meter: Meter, *, grows: str) -> None:
    from agentworld_client.mcp.server import serving

    async def serve(world: World) -> None:
        async with world.connect(agents=readers) as agents, serving(agents, record="records") as server:
            for reader in readers * shape["turns"]:
                await server.list_tools_as(reader)
                await server.call_tool_as(reader, "look")
                await server.call_tool_as(reader, "big_do0", {"amount": 1})
                server.note(reader, answer="Done.")

    shape = {"agents": 1, "turns": FEW, "kinds": 1, grows: size}
    rules = write("big.py", HEAD + "".join(map(HANDLER.format, range(shape["kinds"]))))
    readers, world = name_readers(shape["agents"]), World(rules, seed=1)
    world.agent("first").act("big.do0", amount=1)  # loads the module
    with meter("turns", stores="records"):
        asyncio.run(serve(world))
    with meter("usage_table"):
        usage_table("records")


def build(size: int, meter: Meter, *, source: Callable[[int], str]) -> None:
    write("big.py", HEAD + source(size) + HANDLER.format(""))
    run_commands(meter, "module build big.py --into dist", "types python big.py")
    with meter("fast World"):
        World("big.py", seed=1, fast=True).agent("ada").act("big.do", amount=1)


def write_helper_files(count: int) -> str:
    for number in range(count):
        write(f"part{count}_{number}.py", HELPER.format(number) * 5)
    return "".join(f"import part{count}_{number}\n" for number in range(count))


def use_modules(size: int, meter: Meter) -> None:
    sources = {f"big{size}x{number}": HEAD + HANDLER.format("") for number in range(size)}
    scripts = [write(f"{name}.py", source.replace("big.", f"{name}.")) for name, source in sources.items()]
    with meter("World"):
        World(scripts, seed=1).agent("ada").act(f"big{size}x0.do", amount=1)


@contextmanager
def local_world(meter: Meter, **spec: object) -> Iterator[str]:
    """Run a world with one validator on loopback, add its processes to the meter, and yield its gateway's URL."""
    world = API | {"kind": "World", "metadata": {"name": "aurora"}, "spec": {"validators": {"replicas": 1}, **spec}}
    (port,) = free_ports(1)
    run_command(f"up -f {write('world.yaml', json.dumps(world))} --data world --port {port} --detach")
    try:
        nodes = [json.loads(file.read_bytes())["pid"] for file in Path("world").glob("nodes/*/pid")]
        meter.servers = [*nodes, json.loads(Path("world/supervisor.json").read_bytes())["pid"]]
        yield f"http://127.0.0.1:{port}"
    finally:
        run_command("down --data world")


def use_local_world(size: int, meter: Meter) -> None:
    actions = ({"kind": "library.borrow", "payload": {"title": f"Volume {number}"}} for number in range(size))
    write("actions.jsonl", "\n".join(map(json.dumps, actions)))
    source = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "rules"}, "data": {"library.py": LIBRARY}}
    spec = {"world": "aurora", "source": {"configMapRef": {"name": "rules"}, "entry": "library.py"}}
    module = API | {"kind": "WorldModule", "metadata": {"name": "library"}, "spec": spec}
    write("rules.yaml", f"{json.dumps(source)}\n---\n{json.dumps(module)}")
    with local_world(meter) as url:
        run_command("apply -f world.yaml -f rules.yaml --data world --wait")
        lines = ["submit --agent ada -f actions.jsonl", "events", "follow --from 1 --no-follow", "export world.tar"]
        run_commands(meter, *lines, "verify --jobs 1", suffix=f"--gateway {url}")
        run_commands(
            meter, "status", "inspect agent ada", "inspect rows library readers", suffix=f"--gateway {url}", job=1
        )


def use_tickets(size: int, meter: Meter) -> None:
    players, access = ",".join(name_readers(size)), {"players": {}, "tokens": [{"name": "default", "role": "Submit"}]}
    with local_world(meter, gateway={"access": access}):
        (port,) = free_ports(1)
        for option in ("--player", "--revoke"):
            with meter(f"`share {option}`"):
                run_command(f"share --data world --at 127.0.0.1:{port} {option} {players}")


def use_agent_keys(size: int, meter: Meter) -> None:
    def describe_key(agent: str) -> str:
        key = Ed25519PrivateKey.generate().public_key().public_bytes_raw().hex()
        spec = {"world": "aurora", "agentId": agent, "publicKey": key}
        return json.dumps(API | {"kind": "AgentKey", "metadata": {"name": agent}, "spec": spec})

    write("keys.yaml", "\n---\n".join(map(describe_key, name_readers(size))))
    with local_world(meter) as url:
        run_commands(meter, "apply -f world.yaml -f keys.yaml --data world --wait")
        run_commands(meter, "status", suffix=f"--gateway {url}")


class Case(NamedTuple):
    run: Callable[[int, Meter], None]
    size: int
    unit: str


def vary(name: str, run: Callable[..., None], options: dict[str, Any] | None = None, **sizes: int) -> dict[str, Case]:
    """Return a case for each dimension of a workload, with its usual size."""
    return {f"{name}-{unit}": Case(partial(run, grows=unit, **options or {}), sizes[unit], unit) for unit in sizes}


SOURCES: dict[str, tuple[int, Callable[[int], str]]] = {
    "handlers": (40, lambda size: "".join(map(HANDLER.format, range(size)))),
    "helpers": (60, lambda size: "".join(map(HELPER.format, range(size)))),
    "statements": (60, lambda size: "def fill(state, amount):\n" + "".join(map(STATEMENTS.format, range(size)))),
    "tables": (20, lambda size: "".join(TABLE.format(number, (number + 1) % size) for number in range(size))),
    "files": (10, write_helper_files),
    "pairs": (400, lambda size: f"EDGES = {[(number, number + 1) for number in range(size)]}\n"),
    "entries": (300, lambda size: f"start({ {f'entry{number}': {'sum': number} for number in range(size)} })\n"),
    "characters": (100_000, lambda size: f"TEXT = {'x' * size!r}\n"),
}
CASES = {
    **vary("signed", use_world, agents=50, steps=40),
    **vary("native", use_world, {"native": True}, agents=30, steps=30),
    **vary("fast", use_world, {"fast": True}, agents=80, steps=60),
    "connect": Case(use_connections, 50, "agents"),
    **vary("pettingzoo", use_pettingzoo, agents=100, steps=100),
    "rows": Case(use_rows, 3000, "rows"),
    "modules": Case(use_modules, 5, "scripts"),
    **vary("archive", use_archive, agents=40, steps=30),
    **vary("web", use_web_ui, agents=100, steps=60),
    **vary("sweep", use_sweep, runs=30, values=6, columns=2000, rows=1000),
    **vary("study", use_study, {"prompt": recall_messages}, agents=10, rounds=12),
    **vary("study-text", use_study, {"prompt": recall_text}, rounds=12),
    **vary("mcp", use_mcp, agents=10, turns=40, kinds=15),
    **{f"build-{unit}": Case(partial(build, source=source), size, unit) for unit, (size, source) in SOURCES.items()},
    "local": Case(use_local_world, 500, "actions"),
    "tickets": Case(use_tickets, 15, "players"),
    "keys": Case(use_agent_keys, 128, "AgentKeys"),
}
