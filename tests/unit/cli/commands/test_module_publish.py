"""Updating published Python rules: republishing, reverting, renaming and deactivating."""

import asyncio
import json
from pathlib import Path
from typing import Any

from agentworld_cli.app import FAILED
from agentworld_cli.dev.session import WatchedFile, open_session
from agentworld_cli.formats import Output
from tests.unit.cli.commands.test_proposal import approve_and_apply, done, gov, here, node
from tests.unit.cli.test_cli import ada, background, invoke, material

__all__ = ["ada", "background", "gov", "here", "material", "node"]  # fixtures


RULES = """from agentworld import on, rows

table = rows("{table}")


@on("lake.fish")
def fish(state, action):
    table[action.actor] = 1
"""


def active_versions() -> dict[str, str]:
    return {module["module_id"]: module["version"] for module in done("module", "list")["modules"]}


def save_in_dev(gateway: str, file: Path, *, output: Output = Output.json, prune: bool = False) -> None:
    """Process one save of a file as ``agentworld dev`` does."""

    async def run() -> None:
        async with open_session(f"http://{gateway}", output) as session, asyncio.timeout(300):
            source = WatchedFile(file, None)
            while not source.was_tried:
                await session.reload_saved_files([source], prune=prune)

    asyncio.run(run())


def test_a_rule_for_an_unknown_event_is_not_published(node, gov, tmp_path):
    script = tmp_path / "lake.py"
    script.write_text('from agentworld import on_event\n@on_event("agent.move")\ndef walk(state, event):\n    pass\n')
    result = invoke("module", "publish", script, *gov)
    assert result.exit_code != 0
    assert "agent.moved" in result.stderr


def test_republishing_assigns_versions_and_reuses_registered_ones(node, gov, tmp_path, text_snapshot):
    lake = tmp_path / "lake.py"

    def publish(table: str, *options: str) -> dict[str, Any]:
        lake.write_text(RULES.format(table=table))
        answer = done("module", "publish", lake, *options, *gov)
        approve_and_apply(answer["proposal"], gov)
        return answer

    assert publish("nets")["version"] == "1.0.0"
    assert publish("boats")["version"] == "1.0.1"
    unchanged = publish("boats")
    assert unchanged["version"] == "1.0.1"
    assert unchanged["warnings"] == text_snapshot
    assert publish("nets")["version"] == "1.0.0", "earlier rules are activated under their own version"
    assert active_versions() == {"lake": "1.0.0"}

    for options, token in ((["--version", "1.0.1"], "--version"), (["--register-only"], "1.0.0")):
        refused = invoke("module", "publish", lake, *options, *gov)
        assert (refused.exit_code, token in refused.stderr) == (FAILED, True), refused.output
        assert refused.stderr == text_snapshot

    # Proposals that are never applied cost no compilation.
    lake.write_text(RULES.format(table="rods"))
    assert done("module", "publish", lake, *gov)["version"] == "1.0.2", "1.0.1 is taken, although it is not active"
    done("module", "build", lake)
    assert done("module", "publish", lake.with_suffix(".wasm"), *gov)["version"] == "1.0.2"

    publish("boats", "--version", "2.0.0")
    lake.write_text(RULES.format(table="rods"))
    proposed = done("module", "publish", lake, *gov)
    assert proposed["version"] == "2.0.1"
    changes = done("proposal", "show", proposed["proposal"])["for_clients"]
    assert ["boats" in line for line in changes] == [True]
    assert changes == text_snapshot

    approve_and_apply(done("module", "deactivate", "lake", "--reason", "dry", *gov)["proposal"], gov)
    assert active_versions() == {}
    assert invoke("module", "deactivate", "lake", "--reason", "dry", *gov).stderr == text_snapshot


def test_dev_reports_the_modules_and_tables_that_its_files_no_longer_have(here, ada, tmp_path, capsys):
    def run_dev(file: Path, *, prune: bool = False) -> list[dict[str, Any]]:
        capsys.readouterr()
        save_in_dev(here, file, prune=prune)
        return [json.loads(line) for line in capsys.readouterr().out.splitlines()]

    lake, pond = tmp_path / "lake.py", tmp_path / "pond.py"
    lake.write_text(RULES.format(table="nets"))
    assert len(run_dev(lake)) == 1
    assert invoke("submit", *ada, "agent.register", '{"position": [0, 0]}', "lake.fish", "{}").exit_code == 0

    lake.write_text(RULES.format(table="boats"))
    assert {"module_id": "lake", "unused_table": "nets", "rows": 1} in run_dev(lake)

    leftover = {"module_id": "lake", "version": "1.0.1", "from_dev": True}
    lake.write_text("RULES_HAVE_MOVED = True\n")
    assert {"other_module": leftover} in run_dev(lake, prune=True)
    assert active_versions() == {"lake": "1.0.1"}, "an error in a file must not deactivate its module"

    pond.write_text(RULES.format(table="boats"))
    assert {"other_module": leftover} in run_dev(pond)
    assert active_versions() == {"lake": "1.0.1", "pond": "1.0.0"}
    assert {"deactivated": leftover} in run_dev(pond, prune=True)
    assert active_versions() == {"pond": "1.0.0"}


def test_inspect_shows_the_state_of_a_module_by_its_id(here, ada, tmp_path, capsys):
    lake = tmp_path / "lake.py"
    rules = (
        'start({"stock": 9})\n@on("lake.fish")\ndef fish(state, action):\n    print("hi")\n    state["stock"] -= 1\n'
    )
    lake.write_text(f"from agentworld import on, start\n{rules}")
    save_in_dev(here, lake, output=Output.table)
    assert "lake 1.0.0 is active" in capsys.readouterr().out
    assert json.loads(invoke("inspect", "state", "lake", "-o", "json").stdout)["state"] == {"stock": 9}
    assert invoke("submit", *ada, "agent.register", '{"position": [0, 0]}', "lake.fish", "{}").exit_code == 0
    assert "stock 8" in " ".join(invoke("inspect", "state", "lake").stdout.split())
    assert "the modules are: lake" in invoke("inspect", "state", "pond").stderr


def test_publish_and_dev_keep_the_parameters_of_the_active_module(node, gov, here, tmp_path):
    lake, rules = tmp_path / "lake.py", "from agentworld import on\nTAX = 1\n@on('lake.tax')\ndef tax(s, a): return TAX"
    lake.write_text(rules)
    done("module", "build", lake, "--set", "TAX=20")
    approve_and_apply(done("module", "publish", lake.with_suffix(".wasm"), *gov)["proposal"], gov)
    lake.write_text(f"{rules} + 1")
    answer = done("module", "publish", lake, *gov)
    approve_and_apply(answer["proposal"], gov)
    assert "TAX=20" in answer["warnings"][0]["message"]
    assert done("submit", "--agent", "bob", "lake.tax")["results"] == {"lake": 21}
    lake.write_text(f"{rules} + 2")
    save_in_dev(here, lake)
    assert done("submit", "--agent", "bob", "lake.tax")["results"] == {"lake": 22}
