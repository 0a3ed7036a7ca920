"""Correct rules and agents pass ``mypy --strict``, and mistakes in the use of a typed table do not."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from agentworld.world import World
from tests.js_packages import ROOT

# Strict mode reports an ignore comment that is not needed, so each of them proves an error.
TABLES = """\
from typing import Any, assert_type

from agentworld import Rows, migration, rows
from market.model import Account
from market.trading import accounts

untyped: Rows = rows("untyped")

@migration("double", accounts)
def double(state: Any, name: str, account: Account) -> None:
    assert_type(accounts[name], Account)
    assert_type(accounts.get(name), Account | None)
    assert_type(accounts.get(name, {"gold": 0}), Account)
    assert_type(accounts.pop(name, None), Account | None)
    assert_type(list(accounts.values()), list[Account])
    assert_type(dict(accounts.items()), dict[str, Account])
    assert_type(sorted(accounts.keys()), list[str])
    assert_type(next(accounts.range("a")), tuple[str, Account])
    assert_type(untyped[name], Any)
    untyped[name]["gold"] = untyped.get(name, {})["gold"] + rows("other")[name]["gold"]
    accounts[name]["gld"]  # type: ignore[typeddict-item]
    accounts[name] = 3  # type: ignore[assignment]
"""
AGENTS = """\
from agentworld.testing import call
from agentworld.world import World
from agentworld_client.agent import connect
from agentworld_client.gateway import GatewayClient
from market.model import Account
from market.trading import trade

async def play(client: GatewayClient) -> int:
    async with connect(agent="ada") as ada:
        receipt = await ada.act("shop.trade", side="buy", account=Account(gold=1), at=(1, 2))
        gold: int = receipt.results["shop"] + (await ada.view())["shop"]["gold"]
        async for event in ada.events():
            gold += event.data["gold"] + event.payload["gold"]
        async for message in ada.inbox():
            gold += message.body["gold"]
    gold += (await client.module_state("shop"))["gold"] + (await client.value("agent/ada"))["position"][0]
    gold += sum(row["gold"] for row in (await client.rows("shop", "accounts")).values())
    return int(gold)

def simulate(world: World) -> int:
    gold: int = world.agent("ada").act("shop.trade", account=Account(gold=1)).results["shop"]
    gold += world.module_state("shop")["gold"] + world.rows("shop", "accounts")["ada"]["gold"]
    gold += world.value("agent/ada")["position"][0] + world.view("ada")["gold"] + call(trade, {}).result
    return int(gold)
"""


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """A directory with the package from the guide."""
    guide = (ROOT / "docs/guides/writing-rules.md").read_text()
    (tmp_path / "market").mkdir()
    for name, code in re.findall(r"```python\n# (market/\w+\.py)\n(.*?)```", guide, re.DOTALL):
        (tmp_path / name).write_text(code)
    (tmp_path / "shop.py").write_text("import market.trading\n")
    return tmp_path


def test_the_package_in_the_guide_runs(project):
    assert World([project / "shop.py"]).agent("ada").act("shop.trade", side="sell").results == {"shop": 110}


def test_typed_rules_and_agents_pass_mypy(project):
    (project / "tables.py").write_text(TABLES)
    (project / "agents.py").write_text(AGENTS)
    # With the project's settings, mypy can reuse the analysis of the imported packages from `make types`.
    if (ROOT / ".mypy_cache").exists():
        shutil.copytree(ROOT / ".mypy_cache", project / ".mypy_cache")
    mypy = [sys.executable, "-m", "mypy", "--strict", "--config-file", ROOT / "pyproject.toml", "."]
    result = subprocess.run(mypy, cwd=project, env={}, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
