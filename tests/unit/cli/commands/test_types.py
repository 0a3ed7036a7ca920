"""Commands that use a world's description: payload checks, ``name=value`` fields, types and API changes."""

import asyncio
import json
from pathlib import Path

import pytest

from agentworld_cli.app import FAILED
from agentworld_cli.governance import proposals
from agentworld_client.agent import connect
from agentworld_client.errors import ActionNotTaken, GatewayError
from agentworld_client.gateway import GatewayClient
from agentworld_node.node import Node
from tests.described import HARBOUR
from tests.unit.cli.commands.test_proposal import approve_and_apply, done, gov, node
from tests.unit.cli.test_cli import ada, background, invoke, material
from tests.unit.node.material import signer

__all__ = ["ada", "background", "gov", "material", "node"]  # fixtures


def propose(folder: Path, rules: str, version: str, gov: tuple[str, str]) -> int:
    (folder / "harbour.py").write_text(rules)
    manifest = Path(done("module", "build", folder / "harbour.py")["manifest"])
    manifest.write_text(json.dumps(json.loads(manifest.read_text()) | {"version": version}))
    return done("module", "publish", folder / "harbour.wasm", *gov)["proposal"]


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raise the commands' timeout, because a loaded machine may need longer than the default to compile rules."""
    monkeypatch.setattr(proposals, "connect", lambda url, **given: connect(url, **given | {"patience": 600}))


@pytest.fixture
def harbour(node: Node, gov: tuple[str, str], ada: tuple[str, ...], tmp_path: Path) -> Node:
    approve_and_apply(propose(tmp_path, HARBOUR, "1.0.0", gov), gov)
    done("submit", *ada, "agent.register", "position=[0, 0]")
    return node


def test_submit_parses_fields_and_sends_nothing_if_a_module_would_refuse_one(harbour, ada, monkeypatch, text_snapshot):
    fields = ("to=south", "name=12", "slow=true", 'crew=["a=b"]', "depth=-3", "more=007")
    said = done("submit", *ada, "harbour.sail", *fields)["results"]["harbour"]
    assert said == ["south", "12", True, ["a=b"], -3, {}, "007"]
    assert done("submit", *ada, "harbour.sail", "to=south", "depth=-020")["results"]["harbour"][4] == -20
    assert done("submit", *ada, "harbour.look", '{"a": "="}', "b=2")["results"]["harbour"] == {"a": "=", "b": 2}
    fields = (
        "to=south",
        "name=True",
        "slow=False",
        "depth=None",
        r"""more={'a"': [True, 'it\'s None', "it's", null]}""",
    )
    said = done("submit", *ada, "harbour.sail", *fields)["results"]["harbour"]
    assert said == ["south", "True", False, [], None, {}, {'a"': [True, "it's None", "it's", None]}]
    height = harbour.ledger.chain.height
    for words, says in (
        (("harbour.look", "harbour.fish", '{"nets": 50}'), "nets must be a whole number from 1 to 10, not 50"),
        (("harbour.fish", "nets=1.5"), "1.5"),
        (("harbour.look", "b=[1e999]"), "1e999"),
        (("harbour.fish", "nets=1", "nets=2"), "nets:"),
        (("nets=1",), "nets:"),
        (("harbour.sail", "to=north", "crew=[ada]"), "crew"),
    ):
        result = invoke("submit", *ada, *words)
        assert (result.exit_code, says in result.stderr) == (FAILED, True), result.output
        assert result.stderr == text_snapshot
    assert harbour.ledger.chain.height == height

    async def too_old(_self: GatewayClient) -> None:
        raise GatewayError({"code": "not_found"}, status=404)

    monkeypatch.setattr(GatewayClient, "_description", too_old)
    assert "committed" in invoke("submit", *ada, "harbour.fish", "nets=50").stdout


def test_proposal_lists_the_api_changes_for_clients(harbour, gov, tmp_path, text_snapshot):
    rules = HARBOUR
    for old, new in (
        ("range(1, 11)", "range(1, 6)"),
        ('casts"]', 'casts"], boat: str, bait: bool = True'),
        ('more: Any = "7"', "more: Any = 7"),
        ("depth: int | None = None, ", ""),
        ("depth, ", ""),
        ("look(state, action)", "look(state, action, far: int)"),
        ("pier.*", "pier.walk"),
        ("fish=nets", "fish=nets, boat=boat"),
    ):
        rules = rules.replace(old, new)
    number = propose(tmp_path, rules, "1.1.0", gov)
    upgrade = done("proposal", "show", number)["for_clients"]
    names = ("nets", "boat", "bait", "far", "depth", "more", "pier.*", "pier.walk", "harbour.caught")
    assert all(name in line for name, line in zip(names, upgrade, strict=True))
    assert upgrade == text_snapshot
    for words in (("show", number), ("dry-run", number, *gov)):
        assert f": {upgrade[names.index('pier.*')]}\n" in invoke("proposal", *words).stdout
    done("proposal", "approve", number, *gov, "--agent", "second")
    done("proposal", "apply", number, *gov)
    assert done("proposal", "show", number)["for_clients"] == []

    number = done("module", "rollback", "harbour", "--reason", "too few nets", *gov)["proposal"]
    assert [line for line in done("proposal", "show", number)["for_clients"] if "boat" in line] == text_snapshot
    manifest = json.loads((tmp_path / "harbour.json").read_text()) | {"version": "3.0.0", "wasm_hash": "0" * 64}
    active = {"module_id": "harbour", "version": "3.0.0"}
    for changes in (
        {"deactivate": [{"module_id": "harbour", "reason": "storm"}]},
        {"activate": [active]},
        {"register": [manifest], "activate": [active]},
    ):
        (tmp_path / "changes.json").write_text(json.dumps(changes))
        number = done("proposal", "create", tmp_path / "changes.json", *gov)["proposal"]
        assert done("proposal", "show", number)["for_clients"][0] == text_snapshot


def test_client_keeps_action_order_and_validates_against_upgraded_rules(harbour, gov, tmp_path):
    async def live() -> None:
        async with connect(key=signer("ada"), agent="ada") as ada:
            first, second = await asyncio.gather(ada.act("harbour.fish", nets=1), ada.act("agent.move", to=[1, 1]))
            assert (first.height, first.position) < (second.height, second.position)
            with pytest.raises(ActionNotTaken, match="from 1 to 10"):
                await ada.act("harbour.fish", nets=15)
            assert harbour.ledger.chain.height == second.height
            rules = HARBOUR.replace("range(1, 11)", "range(1, 21)")
            await asyncio.to_thread(lambda: approve_and_apply(propose(tmp_path, rules, "1.1.0", gov), gov))
            assert (await ada.act("harbour.fish", nets=15)).results == {"harbour": 15}

    asyncio.run(live())


def test_types_from_a_world_equal_the_types_from_its_script(harbour, tmp_path):
    for language in ("python", "typescript"):
        text = invoke("types", language).stdout
        assert "how many nets the boat casts" in text
        assert text == invoke("types", language, tmp_path / "harbour.py").stdout == done("types", language)["text"]
