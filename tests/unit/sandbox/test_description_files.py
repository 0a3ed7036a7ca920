"""The description file next to a module in C or TypeScript is validated and embedded in the module's code."""

import json
import shutil
from pathlib import Path

import pytest

from agentworld.world import World
from agentworld_client.description import described_by, module_refusal
from agentworld_client.errors import ActionNotTaken
from agentworld_core.errors import AgentWorldError, InvalidField
from agentworld_core.hashing import content_id
from agentworld_core.world.modules.description import embed_description
from agentworld_core.world.modules.manifest import parse_manifest
from agentworld_sandbox.scripts import build_script
from agentworld_supervisor.module_files import dependency_files, read_module
from tests.described import HARBOUR
from tests.unit.cli.test_cli import invoke

pytestmark = pytest.mark.quick


FOLDER = Path(__file__).parents[3] / "examples/modules/typescript"
CODE = (FOLDER / "purse.wasm").read_bytes()
MANIFEST = json.loads((FOLDER / "purse.json").read_text())


def pay(field):
    return {"actions": {"purse.pay": {"properties": {"to": field}}}}


async def test_the_python_api_and_the_cli_build_the_same_described_module():
    module = read_module(FOLDER / "purse.wasm")
    assert module.manifest == MANIFEST | {"wasm_hash": content_id(module.code)} != MANIFEST
    assert FOLDER / "purse.description.json" in dependency_files(FOLDER / "purse.wasm")
    async with World([FOLDER / "purse.wasm"]).connect(agent="ada") as ada:
        await ada.register()
        purse = (await ada.client.description())["modules"]["purse"]
        assert (purse["wasm_hash"], purse["rows"]) == (module.manifest["wasm_hash"], ["coins", "order"])
        assert (await ada.act("purse.richest")).results == {"purse": []}
        with pytest.raises(ActionNotTaken, match="amount must be a whole number from 1 to 1000000, not 0"):
            await ada.act("purse.pay", to="bob", amount=0)


@pytest.mark.parametrize("read", [read_module, World], ids=["command", "in-process"])
def test_commands_and_in_process_worlds_refuse_the_same_modules(tmp_path, read):
    def refusal(code=CODE, **changes):
        (tmp_path / "purse.wasm").write_bytes(code)
        (tmp_path / "purse.json").write_text(json.dumps(MANIFEST | changes))
        with pytest.raises(InvalidField if read is World else AgentWorldError) as caught:
            read(tmp_path / "purse.wasm")
        return str(caught.value)

    assert "reduce_batch" in refusal(exports=["reduce", "reduce_batch"])
    assert ("purse.wasm.wasm_hash" if read is World else "manifest.wasm_hash") in refusal(wasm_hash="0" * 64)
    (tmp_path / "purse.description.json").write_text("{}")
    assert "WebAssembly" in refusal(b"not a module", wasm_hash=content_id(b"not a module"))


def test_a_description_can_declare_private_tables_and_a_view():
    declared = {"rows": ["coins"], "private_rows": ["coins"], "view": True}
    code, manifest = embed_description(CODE, MANIFEST, json.dumps(declared).encode(), file="p")
    assert declared.items() <= described_by([(parse_manifest(manifest), code)])["modules"]["purse"].items()


def test_module_build_writes_a_self_contained_copy(tmp_path):
    folder = Path(shutil.copytree(FOLDER, tmp_path / "source", ignore=shutil.ignore_patterns("node_modules")))
    in_place = invoke("module", "build", folder / "purse.wasm")
    assert (in_place.exit_code, "--into" in in_place.stderr) == (1, True)
    assert invoke("module", "build", folder / "purse.wasm", "--into", tmp_path).exit_code == 0
    assert read_module(tmp_path / "purse.wasm") == read_module(folder / "purse.wasm")
    assert (folder / "purse.wasm").read_bytes() == CODE


def test_embedding_replaces_an_earlier_description_file_but_not_that_of_a_script():
    first = embed_description(CODE, MANIFEST, b'{"about": "coins"}', file="p")
    assert embed_description(*first, b"{}", file="p") == embed_description(CODE, MANIFEST, b"{}", file="p")
    with pytest.raises(InvalidField, match="has a description from elsewhere"):
        embed_description(*build_script("harbour.py", HARBOUR.encode()), b"{}", file="p")


def test_a_description_applies_to_kinds_matched_by_a_pattern_but_not_to_governance():
    manifest = MANIFEST | {"subscriptions": [{"action_kinds": ["*"], "stage": "post_action"}]}
    said = pay({"type": "integer", "maximum": 3})
    said["actions"]["proposal.apply"] = {"additionalProperties": False}
    code, manifest = embed_description(CODE, manifest, json.dumps(said).encode(), file="p")
    found = described_by([(parse_manifest(manifest), code)])
    assert module_refusal(found, "purse.pay", {"to": 4}).endswith("to must be a whole number of at most 3, not 4")
    assert not module_refusal(found, "proposal.apply", {"proposal": 1})


@pytest.mark.parametrize(
    ("said", "says"),
    [
        ([], "p: must be an object"),
        ({"action": {}}, "p.action: is not known here; use about, actions, events, rows"),
        ({"rows": "coins"}, "p.rows: must be a list, each text"),
        ({"private_rows": "coins"}, "p.private_rows: must be a list, each text"),
        ({"view": "yes"}, "p.view: must be true or false"),
        ({"events": {"Paid": {}}}, "p.events.Paid: must be a kind"),
        ({"actions": {"purse.py": {}}}, ": purse.pay, purse.richest"),
        ({"actions": {"purse.pay": {"required": ["to"]}}}, "p.actions.purse.pay.required: is none of the properties"),
        (pay("string"), "p.actions.purse.pay.properties.to: must be an object"),
        (pay({"type": "integer", "minimum": 3, "maximum": 2}), "to.maximum: must be at least 3"),
        (pay({"type": "float"}), "to.type: no payload has this type"),
        (pay({"type": ["string", "integer"]}), "to.type: no payload has this type"),
        (pay({"type": "string", "maximum": 3}), "to.maximum: is not known here; use type, description, default, enum"),
        (pay({"type": "integer", "maximum": "3"}), "to.maximum: must be a whole number"),
        (pay({"type": "integer", "maximum": 1.5}), "must be a whole number"),
        (pay({"type": "array", "items": {"pattern": "a"}}), "to.items.pattern: is not known here"),
        (pay({"enum": []}), "to.enum: must be a list"),
        (pay({"type": "string", "default": 1}), "to.default: must be text"),
    ],
)
def test_an_invalid_description_is_rejected_with_the_path_of_the_error(said, says):
    with pytest.raises(InvalidField) as caught:
        embed_description(CODE, MANIFEST, json.dumps(said).encode(), file="p")
    assert says in str(caught.value)
