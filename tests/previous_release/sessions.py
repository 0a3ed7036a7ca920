"""The sessions in which a reader follows the pages and the examples of the previous release.

Each session starts in an empty home directory. Its preparations use only what the release documents.
"""

from __future__ import annotations

import shlex
from dataclasses import dataclass
from pathlib import Path

from tests.previous_release.terminal import NUMBERS, Page, prepare, prepare_file, prepare_job, program
from tests.previous_release.verdicts import Example

readme = Page("README.md")
quickstart = Page("docs/getting-started/local-quickstart.md")
tutorial = Page("docs/getting-started/town-tutorial.md")
compiled = Page("docs/guides/compiled-rules.md")
deploying = Page("docs/guides/deploying-rules.md")
experiments = Page("docs/guides/experiments.md")
forks = Page("docs/guides/forks.md")
llm = Page("docs/guides/llm-agents.md")
local = Page("docs/guides/local-world.md")
private = Page("docs/guides/private-state.md")
agents = Page("docs/guides/python-agents.md")
testing = Page("docs/guides/testing-rules.md")
typescript = Page("docs/guides/typescript-agents.md")
web_ui = Page("docs/guides/web-ui.md")
writing = Page("docs/guides/writing-rules.md")
auditing = Page("docs/operations/auditing.md")
tls = Page("docs/operations/tls-and-authentication.md")
http_api = Page("docs/reference/http-api.md")
models = Page("docs/reference/models.md")
studies = Page("docs/reference/studies.md")

DEV_IS_READY = "try it: agentworld submit"
HEIGHTS = r"(?<=committed  )\d+|(?<=block )\d+|(?<=Block )\d+|(?<=height )\d+|(?<=1 to )\d+(?=\n| would)"
GENESIS_HASH = {"$G": "$(cat genesis)"}
CURL = {"curl ": "curl --fail --silent --show-error "}
CURL_WITH_TOKEN = CURL | {"$TOKEN": "$(cat ~/.local/share/agentworld/aurora/tokens/default)"}
START_MODEL = prepare_job(
    f"python {shlex.quote(str(Path(__file__).with_name('scripted_model.py')))} --port 8081", "listening"
)
AS_ALICE = """\
import asyncio
from agentworld_client.agent import connect

async def main():
    async with connect(key="alice.pem", agent="alice") as alice:
        me = alice
        %s
        {}
        %s

asyncio.run(main())
"""
AS_ALICE_IN_PROCESS = """\
import asyncio
from agentworld.world import World

async def main():
    world = World(["market.py"])
    async with world.connect(agent="alice") as alice:
        await alice.register()
        {}
    assert world.module_state("market")["quotes"]
    print(world.module_state("market"))

asyncio.run(main())
"""
DEADLINE = """
    from agentworld import every_beat, on, start, view

    start({"beats": 0, "quotes": 0})

    @on("market.quote")
    def quote(state, action):
        state["quotes"] += 1

    @every_beat()
    def count(state):
        state["beats"] += 1

    @view
    def see(state, agent):
        return {"deadline_ms": 3_000}
"""
# A session that only assumes some world gets a single node. The session `local-world` runs the default one.
START_ONE_NODE = prepare("""cat > world.yaml <<END
apiVersion: agentworld.dev/v1alpha1
kind: World
metadata: {name: aurora}
spec: {validators: {replicas: 1}, gateway: {replicas: 0}}
END
agentworld up --detach""")
SEASON = experiments.code(14).partition("if __name__")[0]
RULE_API = "from agentworld import every_beat, on, rows, start\n"
RECORD_A_CALL = """
    import asyncio
    from agentworld_client.agent import connect
    from agentworld_client.mcp.server import serving
    from mcp import Client

    async def main():
        async with connect(agent="ada") as ada, serving([ada], record="records") as server, Client(server) as client:
            await client.call_tool("look")

    asyncio.run(main())
"""
MARKET = """
    from agentworld import emit, on, rows

    accounts = rows("accounts")

    @on("market.buy")
    def buy(state, action, seller: str, price: int):
        accounts[action.actor]["cash"] -= price
        accounts[seller]["cash"] += price
        emit("market.traded", price=price)
"""
TRADES = """
    import time
    from agentworld.world import World

    world = World(["market.py"], strict=True, rows={"market.accounts": {"ada": {"cash": 500}, "bob": {"cash": 500}}})
    ada, bob = world.agents(["ada", "bob"])
    world.step(ms=1_000)
    world.step([ada.action("market.buy", seller="bob", price=100)], ms=1_000)
    world.step([bob.action("market.buy", seller="ada", price=108)], ms=1_000)
    world.step(ms=int(time.time() * 1_000) - world.time_ms)  # `events --to yesterday` needs a later block
    world.export("world.tar")
"""


@dataclass(frozen=True)
class Session:
    """Steps that build on each other, the programs that they need besides ours, and the examples that blocks run."""

    steps: list[Example]
    needs: tuple[str, ...] = ()
    files: str = ""
    forks: bool = True
    """False in one session, which shows that the programs also work in a new interpreter."""


def read_field(name: str) -> str:
    return f"""python -c 'import json, sys; print(json.load(sys.stdin)["{name}"])'"""


def save_action_id(kind: str) -> Example:
    """Save the ID of the action that caused the last event of a kind, which the reader copies from the output."""
    return prepare(f"agentworld events {kind} -o json | tail -1 | {read_field('action_id')} > id")


def try_module(file: str, statements: str) -> Example:
    """Run statements in a world that has a module of examples/modules, and the agent `ada`."""
    start = f'from agentworld.world import World; world = World(["examples/modules/{file}"], strict=True)'
    return program(f"modules/{file}", shlex.join(["python", "-c", f'{start}; ada = world.agent("ada"); {statements}']))


SESSIONS = {
    "readme": Session([
        readme.save(2, "examples/lake/lake.py"),
        readme.start(3, until=DEV_IS_READY),
        readme.shell(4),
    ], forks=False),
    "quickstart": Session([
        quickstart.save(1, "lake.py"),
        quickstart.start(2, until=DEV_IS_READY),
        quickstart.shell(3, varies=HEIGHTS),
        quickstart.append(4, "lake.py", until="lake 1.0.1 is active"),
        quickstart.shell(5),
        quickstart.shell(6, varies=HEIGHTS),
        quickstart.shell(7, varies=r"(?m)^\d+|20\d\d-.*"),
        quickstart.shell(8, varies=HEIGHTS),
        writing.append(1, "lake.py", until="lake 1.0.2 is active"),
        writing.shell(2),
    ]),
    "tutorial-rules": Session([
        prepare("cp examples/town/* ."),
        tutorial.start(4, until=DEV_IS_READY),
        tutorial.shell(5),
        tutorial.append(6, "town.py", until="town 1.0.1 is active"),
        tutorial.shell(7),
        tutorial.save(8, "test_feast.py"),
        tutorial.shell(9),
        tutorial.append(10, "town.py", until="town 1.0.2 is active"),
        # The action fails one time in three, so the reader repeats it.
        tutorial.shell(11, {"town.forage": "town.forage '{}' " * 59 + "town.forage"}),
        save_action_id("action.rejected"),
        tutorial.shell(12, {"3f9a61c2 --pdb": "$(cat id) --pdb <<< $'p index, GOODS\\ncontinue'"}, varies=r"\(Pdb\).*"),
        prepare("sed 's/chance(len(GOODS))/& - 1/' town.py > fixed; mv fixed town.py"),
        tutorial.shell(13, {"3f9a61c2": "$(cat id)"}),
    ]),
    "tutorial": Session([
        prepare("cp examples/town/* ."),
        tutorial.start(2, until=DEV_IS_READY),
        tutorial.shell(14, {"100 40": "20 3"}, varies=r"[\d.]+"),
        tutorial.shell(15),
        tutorial.shell(16, {"taxes.py": "taxes.py 10 4"}, varies=r"(?<=: )\d+"),
        forks.script(7, replace={"60_000": "2_000"}, shows="0 …\n50 …"),
        forks.script(8, "{}\nprint(len(rows), 'rows')", replace={"iterations=10": "iterations=1"}, shows="4 rows"),
        tutorial.start(3, until="40 people live in the town"),  # last, because these agents keep the world busy
    ], files="town/folk.py town/town.py town/looks.py town/people.py town/taxes.py town/policies.py"),
    "writing-rules": Session([
        writing.rules(3, "town.py", 'ada.act("town.join"); bob.act("town.join"); ada.act("town.look")\n'
            'ada.act("town.pay", to="bob", amount=7); print(world.rows("town", "players"))',
            shows="{'ada': {'gold': 93}, 'bob': {'gold': 107}}"),
        writing.rules(4, "vote.py",
            'ada.act("vote.open"); world.step(ms=61_000); print(len(world.events("vote.closed")), "closed")',
            shows="1 closed"),
        writing.rules(5, "heirs.py",
            'ada.act("heirs.join"); bob.act("heirs.join"); ada.act("agent.leave", heir="bob"); world.step(ms=1_000)\n'
            'print(world.rows("heirs", "players"))',
            before=RULE_API + '@on("heirs.join")\ndef join(state, action):\n    players[action.actor] = {"gold": 5}\n',
            shows="{'bob': {'gold': 10}}"),
        writing.rules(6, "cards.py", 'ada.act("cards.deal"); print(sorted(world.module_state("cards")))',
            shows="['dealer', 'double', 'hands', 'wild']"),
        prepare_file("shop.py", "import market.trading\n"),
        prepare_file("market/__init__.py", ""),
        writing.save(7, "market/model.py"),
        writing.rules(8, "market/trading.py",
            'ada.act("shop.trade", side="sell"); print(world.rows("shop", "accounts"))',
            entry="shop.py", shows="{'ada': {'gold': 110}}"),
        web_ui.rules(1, "crown.py", 'ada.act("town.crown"); print(sorted(world.rows("crown", "map")))',
            shows="['ada', 'castle']"),
        deploying.rules(7, "sizes.py", 'ada.act("lake.fish", fish=3); print(world.module_state("sizes"))',
            before=RULE_API, shows="{'sizes': {'ada': 3}}"),
        deploying.rules(8, "fees.py", 'world.step(ms=1_000); print(world.module_state("fees"))',
            before=RULE_API + '@on("fees.pay")\ndef pay(state, action):\n    pass\n', shows="{'fee': 200}"),
        deploying.rules(9, "moving.py", 'world.step(ms=1_000); print(world.rows("moving", "players"))',
            before=RULE_API + 'start({"players": {"ada": 1}})\nplayers = rows("players")\n', shows="{'ada': 1}"),
    ]),
    "testing-rules": Session([
        quickstart.save(1, "lake.py"),
        testing.save(1, "test_rules.py"),
        testing.shell(2),
        testing.script(3, "{}\ntest_a_refused_catch_changes_nothing()"),
        prepare_job("agentworld dev lake.py", DEV_IS_READY),
        prepare("agentworld submit --agent ada lake.fish fish=3; agentworld export bug.tar"),
        save_action_id("lake.caught"),
        testing.shell(4, {"3f9a61c2": "$(cat id)"}, varies=HEIGHTS),
        testing.script(6, "{}\ntest_the_recorded_catch_no_longer_fails()",
            replace={'"3f9a61c2…"': 'open("id").read().strip()'}),
        testing.shell(9, {"3f9a61c2": "$(cat id)"}, varies=r"(?s)bank/.*"),
        prepare_file("lower/lake.py",
            quickstart.code(1, {'<= state["stock"]': "<= 2", "1 to {state['stock']}": "1 or 2"})),
        testing.shell(7, {"lake.py": "lower/lake.py"}, varies=HEIGHTS + r"|(?<=\n)2 of 2"),
    ]),
    "deploying-rules": Session([
        quickstart.save(1, "lake.py"),
        START_ONE_NODE,
        *(deploying.shell(number) for number in (2, 3, 4, 5)),
        writing.save(1, "lake.py", append=True),
        prepare("agentworld module publish lake.py; agentworld proposal dry-run 2\n"
            "agentworld proposal approve 2 --agent second; agentworld proposal apply 2"),
        deploying.shell(10, varies=HEIGHTS),
        deploying.shell(11),
        deploying.use(6, "changes.json", "agentworld proposal create changes.json"),
    ]),
    "genesis-modules": Session([
        quickstart.save(1, "lake.py"),
        deploying.shell(12),
        deploying.use(13, "world.yaml", "agentworld up --detach; agentworld submit --agent ada lake.fish fish=3",
            "lake returned 97"),
    ]),
    "local-world": Session([
        local.shell(1),
        prepare("mkdir lake-src; cp examples/lake/lake.py lake-src"),
        local.save(5, "world.yaml", append=True),
        program("lake/lake.py", "agentworld apply --wait; agentworld submit --agent ada lake.fish fish=3",
            "returned 97"),
        local.shell(7),
        local.shell(3, {"sed -i ": "sed -i.bak "}),
        local.use(4, "key.yaml", "agentworld apply -f world.yaml -f key.yaml --wait"),
    ]),
    "kustomize": Session([
        local.shell(6, {"--detach": "--dry-run"}),
        program("lake/kustomization.yaml", "kubectl kustomize examples/lake | agentworld up -f - --dry-run"),
    ], needs=("kubectl",)),
    "sharing": Session([
        private.start(1, until=DEV_IS_READY),
        # The other links have different labels if the rules have secrets.
        web_ui.shell(2, varies=r"(?<=/invite/).*|(?<=SHA-256).*|own view.*|to watch.*"),
        web_ui.shell(5, {"caddy run": ""}, shows="https://town.example.org/invite/"),
    ]),
    "tls": Session([
        prepare_file("world.yaml", "apiVersion: agentworld.dev/v1alpha1\nkind: World\nmetadata: {name: aurora}\n"
            + tls.code(5, {"spec:\n": "spec:\n  validators: {replicas: 1}\n", ", secretRef: {name: audit-token}": "",
                "    access:\n": "    tls: {}\n    access:\n      players: {}\n"})),
        prepare("agentworld up --detach"),
        web_ui.shell(3, shows="ada"),
        tls.shell(2, {"tokens/team\n": "tokens/team\nexport AGENTWORLD_GATEWAY=https://127.0.0.1:8080\n"
            "agentworld submit --agent ada agent.move 'to=[3, 4]'\n"}),
    ]),
    "python-agents": Session([
        prepare("cp examples/town/town.py examples/lake/lake.py examples/agents/walker.py ."),
        prepare_job("agentworld dev town.py lake.py", DEV_IS_READY),
        agents.start(2, until="1 … by town-0"),
        agents.save(3, "alice.py"),
        agents.start(4, until="agent.moved {'to': [5, 6], 'from': [3, 4], 'agent_id': 'alice'}"),
        agents.script(6, AS_ALICE % ('await alice.act("lake.fish", fish=3)', "print(lake, len(catches))"),
            shows="{'stock': 97} 1"),
        agents.shell(9),
        agents.script(10, AS_ALICE % ('await alice.act("town.work")', "")),
        agents.script(8, AS_ALICE % ("", "print(sum(receipt['ok'] for receipt in receipts), 'moves')"),
            replace={"1000": "20"}, shows="20 moves"),
        local.script(8, AS_ALICE % ("", "    break")),
        prepare("agentworld keys generate walker.pem\n"
            "agentworld submit --key walker.pem --agent walker agent.register 'position=[0, 0]'\n"
            "agentworld submit --key alice.pem --agent alice message.send to=walker 'body=[3, 4]'"),
        program("agents/walker.py", "python walker.py & trap 'kill $!' EXIT\n"
            "until agentworld events message.sent | grep -c walker | grep -x 2; do kill -0 $!; sleep 0.5; done"),
        agents.script(7, AS_ALICE % ("", "    print(message.body); break"), shows="here I am"),
    ]),
    "typescript-agents": Session([
        prepare_job("agentworld dev examples/town/town.py examples/werewolf/werewolf.py", DEV_IS_READY),
        typescript.save(2, "ivy.mjs"),
        Page("clients/typescript/README.md").repeats(2, typescript.code(2)),
        typescript.shell(3, varies=NUMBERS),
        typescript.script(4),
        typescript.script(6, 'const gateway = "http://127.0.0.1:8080";\n{}',
            replace={"gateway, ": "gateway, from: 1, "}, until="agent.moved"),
        typescript.script(7, typescript.code(4) + "{}", replace={"for await": 'console.log("joined");\nfor await'},
            until="joined"),
        typescript.script(8, shows="[ [ '10', 3 ], [ '2', 5 ] ]\n[ [ '2', 5 ], [ '10', 3 ] ]"),
        typescript.shell(9),
        typescript.script(11, shows="[ 3, 4 ]"),
        program("clients/typescript/examples/agent.js", "node client-examples/agent.js http://127.0.0.1:8080"),
        typescript.start(12, {"node_modules/agent-world/examples": "client-examples",
            "serve.js": "serve.js http://127.0.0.1:8080 0"}, until="http://127.0.0.1"),
    ], needs=("node",), files="clients/typescript/examples/browser/serve.js"),
    "http-and-audit": Session([
        START_ONE_NODE,
        prepare("agentworld keys generate bob.pem\n"
            "agentworld submit --key bob.pem --agent bob agent.register 'position=[1, 1]'\n"
            "agentworld submit --agent ada message.send to=bob body=hello\n"
            f"agentworld status -o json | {read_field('genesis_hash')} > genesis"),
        http_api.shell(1, CURL, shows="agent/ada"),
        http_api.shell(4, CURL_WITH_TOKEN | {"to=100": "to=2"}, shows="agent.registered"),
        Page("docs/reference/protocol-versions.md").shell(1, CURL_WITH_TOKEN, shows='"number"'),
        Page("docs/reference/actions.md").shell(1, CURL_WITH_TOKEN | {"128": "1"}, shows="hello"),
        auditing.shell(6, GENESIS_HASH, varies=HEIGHTS),
        auditing.shell(12, GENESIS_HASH, varies=NUMBERS),
        auditing.shell(13, GENESIS_HASH),
        save_action_id("message.sent"),
        auditing.shell(10, GENESIS_HASH | {"ACTION_ID": "$(cat id)"}),
        auditing.shell(16),
        auditing.shell(17),
        prepare("cp ~/.local/share/agentworld/aurora/keys/aurora-governance/g1.pem governance.pem"),
        compiled.shell(10, {"worker.pem": f"worker.pem -o json | {read_field('key_id')} > key_id"}),
        compiled.shell(11, {"KEY_ID": "'$(cat key_id)'"}),
    ], needs=("curl",)),
    "history": Session([
        prepare_file("market.py", MARKET),
        prepare_file("trades.py", TRADES),
        prepare("python trades.py"),
        auditing.shell(1, {"events": "events --source world.tar", "diff": "diff --source world.tar"}),
        auditing.shell(2, {"--row": "--source world.tar --row"}, varies=r"(?m)^\d+|20\d\d-.*"),
        auditing.script(3, shows="ada 508\nbob 492"),
        auditing.shell(4, {"events": "events --source world.tar"}),
    ]),
    "private-state": Session([
        private.save(2, "auction.py"),
        private.script(3),
        private.shell(5),
        private.script(4, "{}\nimport asyncio\nfrom agentworld.world import World\n"
            'print(asyncio.run(play(World("auction.py").connect)))',
            shows="{'bids': 0, 'my_bid': None, 'winner': None}"),
        private.save(6, "duel.py"),
        private.script(7, shows="{'ada': 'rock', 'bob': 'paper'}"),
    ]),
    "experiments": Session([
        experiments.save(1, "pond.py"),
        experiments.script(2, shows=3),
        experiments.save(4, "virus.py"),
        experiments.script(5, shows=6),
        experiments.script(7, folder="examples/boltzmann", shows=8),
        experiments.script(9, replace={"range(100)": "range(5)"}),
        experiments.script(10, shows=11),
        experiments.script(12, shows=13),
        experiments.script(21, shows=22),
        experiments.script(25, experiments.code(24) + "{}", shows=26, uses=24),
        forks.script(1, shows=2),
        prepare_file("market.py", DEADLINE),
        agents.script(5, AS_ALICE_IN_PROCESS, shows="quotes"),
    ]),
    "sweeps": Session([
        experiments.save(1, "pond.py"),
        experiments.script(14, shows=15),
        experiments.script(16, SEASON + "{}\nprint(*rows, sep='\\n')", shows=15),
        Page("docs/reference/sweeps.md").script(1, "{}\nprint(sorted(row['stock'] for row in rows))",
            shows="[363, 366, 650, 771, 1777, 1829]"),
        prepare("rm -r results"),
        experiments.save(17, "sweep.py"),
        experiments.shell(18, {"sbatch --wait --array=0-4 --wrap": "SLURM_ARRAY_TASK_ID=1 bash -c"}, shows="'seed': 9"),
        prepare("rm -r results"),
        experiments.script(20, SEASON + 'if __name__ == "__main__":\n    {}\n    print(*rows, sep="\\n")', shows=15,
            replace={'"tcp://10.0.0.1:8786"':
                'n_workers=1, threads_per_worker=1, host="127.0.0.1", dashboard_address=None'}),
    ]),
    "forks": Session([
        experiments.save(1, "pond.py"),
        prepare_file("strict/pond.py", experiments.code(1, {"// 10:": "// 20:"})),
        prepare_job("agentworld dev pond.py", DEV_IS_READY),
        forks.shell(3),
        forks.shell(4, shows="…  denied: pond refuses it"),
        forks.shell(5, varies=r"(?<= )\d+(?![.\d])"),
    ]),
    "mcp": Session([
        llm.script(12, shows=13),
        Page("docs/reference/mcp.md").script(1, shows=2),
        llm.start(1, {"town.py": "town.py examples/fishery/fishery.py"}, until=DEV_IS_READY),
        prepare_file("record.py", RECORD_A_CALL),
        prepare("rm -rf records; python record.py"),
        llm.shell(11, varies=r"(?<= )\d+|record-.*"),
        llm.shell(5),
        llm.start(6, until="ada http://127.0.0.1:…/mcp Authorization: Bearer ada.…\nbob http://127.0.0.1:…/mcp"),
        llm.shell(7),
        llm.start(8, until="Bearer ada."),
        llm.start(10, {"--record records": "--record served"}, until="Bearer ada."),
    ]),
    "studies": Session([
        llm.script(18),
        llm.script(19, shows=20),
        llm.shell(21),
        studies.script(4, shows=5),
        studies.script(1, """\
from agentworld.studies import Study
from agentworld.world import World
{}
async def scripted(request):
    return '{"call": null}'
def begin(turn):
    return prompt(turn) if turn.round > 1 else "Begin."
rules = ["examples/fishery/fishery.py", "examples/fishery/meeting.py"]
Study(lambda seed: World(rules, seed=seed), ["ada", "bob"], prompt=begin, rounds=2).run("speeches", scripted)
"""),
        models.script(1),
    ]),
    "model-studies": Session([
        START_MODEL,
        llm.shell(15, varies=r"(?<=round 1, ).*"),
        llm.shell(16),
        llm.shell(17),
        models.shell(2, {"study.py": "examples/models/study.py"}),
        program("werewolf/study.py werewolf/werewolf.py",
            "python examples/werewolf/study.py run game --url http://127.0.0.1:8081/v1 --model scripted", "state root"),
        program("fishery/govsim.py fishery/meeting.py",
            "python examples/fishery/govsim.py scripted runs --seeds 1 --months 2", "meetings …\nsilence"),
    ], files="models/study.py fishery/fishery.py"),
    "models": Session([
        prepare("sed -i.bak 's/steps=[0-9]*)/steps=8)/' examples/boids/run.py examples/wolf_sheep/run.py"),
        program("boids/run.py boids/flock.py", "python examples/boids/run.py", "alignment"),
        experiments.shell(23),
        program("wolf_sheep/run.py wolf_sheep/meadow.py wolf_sheep/pasture.py",
            "cd examples/wolf_sheep; python -c 'from run import *; run(ByAction(fast=True), steps=2)'"),
        program("boltzmann/run.py boltzmann/wealth.py boltzmann/crowd.py",
            "sed -i.bak 's/agents=1_000/agents=50/' examples/boltzmann/run.py; python examples/boltzmann/run.py",
            "ByAction step 1…\nByRule step 1"),
        program("tournament/play.py tournament/dilemma.py", "python examples/tournament/play.py", "Defector"),
    ]),
    "compiled-modules": Session([
        try_module("clock/clock.wasm", "world.step(ms=3_000)"),
        try_module("dice/dice.wasm", 'ada.act("dice.bet", on=3); world.step(ms=1_000)'),
        try_module("gatekeeper/gatekeeper.wasm", "world.step(ms=1_000)"),
        try_module("lake/lake.wasm", 'ada.act("lake.fish", nets=3)'),
        try_module("lake/lake.py", 'ada.act("lake.fish", nets=3)'),
        try_module("market/market.wasm", 'ada.act("market.join"); ada.act("market.sell", amount=1, price=2)'),
        try_module("typescript/dice.wasm", 'ada.act("dice.bet", on=3); world.step(ms=1_000)'),
        try_module("typescript/purse.wasm", 'ada.act("purse.richest")'),
        program("modules/counter/counter.wasm",
            "cd examples/modules/counter; agentworld module run counter.wasm --input input.json --state state"),
        program("modules/world.yaml", "agentworld up -f examples/modules/world.yaml --dry-run"),
        program("quickstart/world.yaml", "agentworld up -f examples/quickstart --dry-run"),
        compiled.start(9, {"hello.wasm": "examples/modules/counter/counter.wasm"}, until="is active"),
    ]),
}  # fmt: skip
