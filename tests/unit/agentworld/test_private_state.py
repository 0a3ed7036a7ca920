"""Private tables, private events and views: what a player sees, in a built module and in a native run."""

import asyncio
import json
import re
from pathlib import Path

import pytest
from typer.testing import CliRunner

from agentworld.embedded_source import restore_files
from agentworld.modules import RECORDED_BUILDS
from agentworld.world import RuleFailed, World
from agentworld_cli.app import app
from agentworld_client.description import described_by, description_of
from agentworld_client.errors import ActionNotTaken
from agentworld_client.formats.json_format import events_document, receipt_document
from agentworld_client.visibility import (
    MAX_SCANNED_ENTRIES,
    PlayerState,
    audience_of,
    hidden_parts,
    visible_description,
    visible_events,
    visible_receipt,
)
from agentworld_core.errors import InvalidField, NotFound
from agentworld_core.world.events import _APPLY
from agentworld_core.world.modules.manifest import parse_manifest
from agentworld_core.world.modules.provenance import is_built_differently
from agentworld_sandbox import scripts
from agentworld_sandbox.scripts import build_script

GUIDE = (Path(__file__).parents[3] / "docs/guides/private-state.md").read_text(encoding="utf-8")
HASH = re.compile("[0-9a-f]{64}")

MODES = pytest.mark.parametrize("mode", [{}, {"native": True}, {"fast": True}], ids=["module", "native", "fast"])

VAULT = """
CODE = "open-sesame"
start({"code": CODE, "mode": "plain"})
hands = rows("hands", private=True)
scores = rows("scores")

@view
def see(state, agent):
    mode = state["mode"]
    if mode == "state":
        state.update(code="")
    elif mode == "row":
        scores.setdefault(agent, 1)
    elif mode == "emit":
        emit("vault.seen")
    elif mode == "remove":
        remove(agent)
    elif mode == "chance":
        return chance(6)
    elif mode == "error":
        raise ValueError(state["code"])
    return {"hand": hands.get(agent), "hands": len(hands)}

@on("vault.mode")
def set_mode(state, action, mode: str):
    state["mode"] = mode

@on("vault.deal")
def deal(state, action, player: str, card: str):
    hands[player] = card
    scores[player] = 0
    emit("vault.dealt", to=(player,), card=card)
    emit("vault.counted", hands=len(hands))

@on("vault.tell")
def tell(state, action):
    emit("vault.told", to=action.payload["to"])

@on("vault.crash")
def crash(state, action):
    return {}[hands["bob"]]

@on("vault.declare")
def declare(state, action, table: str):
    return len(rows(table, private=True))
"""
PACK = """
wolves = rows("wolves", private=True)

@on("pack.bite")
def bite(state, action, key: str = ""):
    wolves[key or action.actor] = {"name": action.actor}
"""
OPEN = """
start({"count": 0})

@on("open.tell")
def tell(state, action):
    state["count"] += 1
    emit("open.told", to=action.payload["to"])
"""


@pytest.fixture(scope="module")
def save(save_script):
    return lambda name, source: save_script(f"{name}.py", "from agentworld import *\n" + source)


def player_state(world):
    return PlayerState.of(world._chain.state.tree, world._chain.state.sandbox)


def events_for(world, agent):
    return [event for block in world._chain.blocks for event in visible_events(events_document(*block), agent)]


def everything_for(world, agent):
    """Return all that a player can read, as one JSON text."""
    state = player_state(world)
    view = state.view(agent)
    tables = {table: state.rows(agent, table) for table in view["tables"]}
    description = visible_description(description_of(world._chain.state.tree))
    return json.dumps([view, tables, description, events_for(world, agent)])


@pytest.fixture(scope="module", params=["module", "native"])
def template(request, save):
    world = World(save("vault", VAULT), native=request.param == "native")
    world.agents(["ada", "bob", "dealer"])
    return world


@pytest.fixture
def vault(template):
    return template.fork("game")


@pytest.fixture
def world(save):
    """A world without secrets."""
    return World(save("open", OPEN))


def test_an_agent_sees_its_own_secrets_and_the_public_tables(vault):
    vault.agent("dealer").act("vault.deal", player="ada", card="ace")
    vault.agent("dealer").act("vault.deal", player="bob", card="king")
    state = player_state(vault)
    view = state.view("ada")
    assert view["views"] == {"vault": {"hand": "ace", "hands": 2}}
    assert view["states"] == {}
    assert view["rows"] == {"vault.scores": 0}
    assert state.rows("ada", "vault.scores")["rows"] == {"ada": 0, "bob": 0}
    assert [event["payload"]["kind"] for event in events_for(vault, "ada")] == [
        "vault.dealt",
        "vault.counted",
        "vault.counted",
    ]
    assert not any(secret in everything_for(vault, "ada") for secret in ("king", "open-sesame"))


def test_an_agent_named_like_the_key_of_a_private_row_does_not_get_the_row(vault):
    vault.agent("dealer").act("vault.deal", player="vase-ada", card="king")
    vault.agent("dealer").act("vault.mode", mode="error")  # a failed view must not fall back to the row either
    vault.agent("vase-ada")
    assert player_state(vault).rows("vase-ada", "vault.hands") == {"rows": {}, "more": False}
    assert "king" not in json.dumps(player_state(vault).view("vase-ada"))


@MODES
@pytest.mark.parametrize("is_first", [True, False], ids=["registered before the row", "registered after it"])
def test_without_a_view_no_agent_sees_the_private_row_with_its_name(save, mode, is_first):
    world = World(save("pack", PACK), rows={"pack.wolves": {"initial": {"name": "hidden"}}}, **mode)
    if is_first:
        world.agent("deck")
    world.agent("hidden").act("pack.bite", key="deck")
    for game in (world, world.fork("copy")):
        for guest in game.agents(["deck", "initial"]):
            assert game.view(guest.id)["rows"] == {}
            with pytest.raises(NotFound, match="is private, and its module has no view"):
                player_state(game).rows(guest.id, "pack.wolves")
            guest.act("agent.leave")
            assert game.view(guest.id)["rows"] == {}


@pytest.mark.parametrize("key", ["wolf", "wolf' and continues at each beat\n" + "\t" * 50])
def test_a_player_is_not_told_which_row_a_migration_has_reached(save, key):
    world = World(save("pack", PACK))
    for number in range(3):
        world.agent("ada").act("pack.bite", key=f"{key}{number}")
    migration = '@migration("add hunger", wolves, batch=1)\ndef feed(state, name, row):\n    row["hunger"] = 0\n'
    fork = world.fork("upgraded", [save("pack", PACK + migration)])
    fork.step(ms=1000)
    (receipt,) = fork.step([fork.agent("ada").action("pack.bite")])
    assert "wolf" in receipt.message
    reason = "pack refuses it: the migration add hunger is in progress; try again later"
    assert visible_receipt(receipt_document(receipt))["message"] == reason
    assert events_for(fork, "ada")[-1]["payload"]["reason"] == reason


RANKING = """
@on("pack.rank")
def rank(state, action):
    return [action.payload["first"], *(action.payload[name] for name in wolves)]
"""


@MODES
def test_a_refusal_names_a_missing_field_only_if_the_name_is_not_from_the_state(save, mode):
    world = World(save("pack", PACK + RANKING), strict=False, **mode)
    ada, bob = world.agents(["ada", "bob"])
    bob.act("pack.bite")
    receipts = world.step([ada.action("pack.rank"), ada.action("pack.rank", first=1)])
    reasons = [receipt.message.removeprefix("pack refuses it: ") for receipt in receipts]
    assert reasons == ["pack.rank needs first", "pack.rank needs another field"]


@pytest.mark.parametrize(("kind", "payload"), [("object.update", {"data": 2}), ("object.delete", {})])
def test_a_player_is_not_told_who_owns_an_object(vault, kind, payload):
    vault.agent("bob").act("object.create", object_id="dagger", data=1)
    (receipt,) = vault.step([vault.agent("ada").action(kind, object_id="dagger", **payload)])
    assert visible_receipt(receipt_document(receipt))["message"] == "object dagger belongs to another agent"
    assert "bob" not in everything_for(vault, "ada")


def test_worlds_that_differ_only_in_secrets_look_the_same_to_a_player(template):
    """Equal texts also rule out leaks through hashes, event numbers and page boundaries."""
    seen = []
    for card, position in (("king", [5, 5]), ("a much longer card", [9, 1])):
        world = template.fork("game")
        dealer, bob = world.agent("dealer"), world.agent("bob")
        hidden = [bob.action("message.send", to="dealer", body=card) for _ in card]
        hidden += [bob.action("agent.move", to=position), bob.action("object.create", object_id="note", data=card)]
        receipts = world.step([*hidden, dealer.action("vault.deal", player="bob", card=card)])
        assert all(receipt.ok for receipt in receipts)
        seen.append(everything_for(world, "ada"))
    assert seen[0] == seen[1]
    assert "vault.counted" in seen[0]
    assert not HASH.search(seen[0])


@pytest.mark.parametrize("mode", ["state", "row", "emit", "remove", "chance", "error"])
def test_a_view_that_writes_draws_or_fails_tells_the_player_only_that_it_failed(vault, mode):
    vault.agent("dealer").act("vault.mode", mode=mode)
    state = player_state(vault)
    view = state.view("ada")
    assert (view["views"], view["states"], view["failed_views"]) == ({}, {}, ["vault"])
    assert "open-sesame" not in json.dumps(view)
    expected = {"chance": "RuntimeError", "error": "open-sesame"}.get(mode, "a view is read-only")
    assert expected in state.failures["vault"]


def test_the_error_of_a_failed_rule_is_hidden_from_the_actor(vault):
    vault = vault.fork("lenient", strict=False)
    vault.agent("dealer").act("vault.deal", player="bob", card="king")
    with pytest.warns(Warning, match="king"):
        (receipt,) = vault.step([vault.agent("ada").action("vault.crash")])
    assert "king" in receipt.message
    assert visible_receipt(receipt_document(receipt)) == {
        "action_id": receipt.action_id,
        "status": "committed",
        "height": receipt.height,
        "ok": False,
        "code": "rule_failed",
        "message": "a rule failed; only the operator of the world can see the error",
    }
    assert events_for(vault, "ada")[-1]["kind"] == "action.rejected"
    assert "king" not in everything_for(vault, "ada")


def test_a_script_with_secrets_cannot_publish_an_event_by_a_mistake_in_to(vault):
    for recipients in ("bob", None, {"bob": 1}, [["bob"]], ["bob", None], [3, 4]):
        with pytest.raises(RuleFailed, match="to must be a list of agent ids"):
            vault.agent("ada").act("vault.tell", to=recipients)


def test_a_private_table_with_an_empty_name_is_private(save):
    world = World(save("pack", PACK.replace('rows("wolves"', 'rows(""')))
    for agent in world.agents(["ada", "bob"]):
        agent.act("pack.bite")
    with pytest.raises(NotFound, match="is private"):
        player_state(world).rows("bob", "pack.")


def test_a_view_hides_the_state_even_if_the_description_is_unreadable(save):
    too_deep = f'@on("vault.nest")\ndef nest(state, action, items: {"list[" * 13}int{"]" * 13}):\n    pass\n'
    world = World(save("vault", VAULT + too_deep))
    _, bob = world.agents(["ada", "bob"])
    bob.act("vault.deal", player="bob", card="king")
    view = player_state(world).view("ada")
    assert (view["views"], view["states"], view["others"]) == ({"vault": {"hand": None, "hands": 1}}, {}, None)
    assert "king" not in everything_for(world, "ada")


def test_paging_gets_past_a_row_with_an_empty_key(vault):
    for player in ("", "ada", "bob"):
        vault.agent("dealer").act("vault.deal", player=player, card="ace")
    state = player_state(vault)
    first = state.rows("ada", "vault.scores", limit=1)
    rest = state.rows("ada", "vault.scores", after=first["after"])
    assert [*first["rows"], *rest["rows"]] == ["", "ada", "bob"]


def test_a_private_table_must_be_declared_at_the_top_level(vault):
    ada = vault.agent("ada")
    assert ada.act("vault.declare", table="hands").results == {"vault": 0}
    with pytest.raises(RuleFailed, match="declare the private table scores at the top level"):
        ada.act("vault.declare", table="scores")


@pytest.mark.parametrize(
    ("source", "message"),
    [
        ("@view\ndef one(state, agent): pass\n@view\ndef two(state, agent): pass\n", "only one @view"),
        ("@view()\ndef see(state, agent): pass\n", "without parentheses"),
        ("@view\ndef see(state): pass\n", "takes the state and the id of an agent"),
        ("theirs = rows('hands', 'vault', private=True)\n", "only the script of vault"),
    ],
)
def test_the_build_explains_a_mistaken_declaration(save, source, message):
    with pytest.raises(InvalidField, match=message):
        World(save("open", OPEN + source))


@pytest.mark.parametrize(("recipients", "is_seen"), [(["cy"], True), (["bob"], False), ([], False)])
def test_a_list_of_recipients_makes_an_event_private(world, recipients, is_seen):
    ada, *_ = world.agents(["ada", "bob", "cy"])
    ada.act("open.tell", to=recipients)
    assert ("open.told" in json.dumps(events_for(world, "cy"))) == is_seen


def test_a_stored_event_is_private_only_with_a_list_that_is_no_position():
    assert [audience_of({"to": value}) for value in ("bob", [3, 4], None, [None])] == [None, None, None, [None]]
    assert audience_of("a payload that is not a map") is None


@MODES
@pytest.mark.parametrize(
    "call",
    [
        'emit("open.told", to=value)',
        'emit("open.told", **{"to": value})',
        'say = emit; say("open.told", to=value)',
    ],
)
def test_a_script_without_other_secrets_cannot_publish_an_event_by_a_mistake_in_to(save, mode, call):
    values = '["ada", None, {"ada"}, agent("ada"), [agent("ada")], [None], [1], {"ada": 1}]'
    source = f'@on("open.tell")\ndef tell(state, action, n: int):\n    value = {values}[n]\n    {call}\n'
    ada = World(save("open", source), strict=True, **mode).agent("ada")
    for number in range(8):
        with pytest.raises(RuleFailed, match=r"to must be a list of agent ids.*rename the field"):
            ada.act("open.tell", n=number)


@MODES
def test_a_recorded_build_that_does_not_check_recipients_keeps_its_results(save_script, monkeypatch, mode):
    path = save_script("open.py", "from agentworld import emit, on, start\n" + OPEN)
    source = path.read_bytes()
    current, _ = build_script("open.py", source)
    with monkeypatch.context() as patch:
        patch.setattr(scripts, "may_emit_recipients", lambda _trees: False)
        stored, _ = build_script("open.py", source)
    assert (is_built_differently(stored), is_built_differently(current)) == (True, False)
    assert restore_files(stored) == restore_files(current)
    with RECORDED_BUILDS.set((stored,)):
        world = World(path, strict=True, **mode)
    world.agent("ada").act("open.tell", to="bob")
    assert "open.told" in [event.name for event in world.events("open.*", seen_by="ada")]


PUBLIC_PACK = PACK.replace(", private=True", "")
RENAMED_PACK = PACK.replace('rows("wolves"', 'rows("hounds"')
VIEW = "@view\ndef see(state, agent):\n    return 1\n"


def confirm(name):
    return f'@migration("{name}")\ndef confirm_{len(name)}(state):\n    pass\n'


@MODES
@pytest.mark.parametrize(
    ("source", "problem", "name"),
    [
        (PUBLIC_PACK + VIEW, "would make the private table wolves public", "publish wolves"),
        (RENAMED_PACK + VIEW, "no longer protects the rows of the private table wolves", "publish wolves"),
        (PACK, "has no view", "remove view"),
    ],
    ids=["public", "renamed", "no view"],
)
def test_a_fork_publishes_secrets_only_with_a_migration_that_says_so(save, mode, source, problem, name):
    world = World(save("pack", PACK + VIEW), **mode)
    world.agent("ada").act("pack.bite")
    with pytest.raises(InvalidField, match=f'{problem}.*@migration."{name}".'):
        world.fork("open", [save("pack", source + confirm("publish wolves-2"))])
    world.fork("open", [save("pack", source + confirm(name))])


@MODES
def test_a_parameter_of_a_fork_cannot_publish_a_table(save, mode):
    world = World(save("pack", "SEALED = True\n" + PACK.replace("True", "SEALED")), **mode)
    with pytest.raises(InvalidField, match="would make the private table wolves public"):
        world.fork("open", SEALED=False)


def test_an_empty_table_can_be_dropped_and_a_confirmation_counts_once(save):
    used = confirm("publish wolves")
    world = World(save("pack", PACK + used))
    world.fork("renamed", [save("pack", RENAMED_PACK + used)])
    with pytest.raises(InvalidField, match="publish wolves 2"):
        world.fork("open", [save("pack", PUBLIC_PACK + used)])
    world.fork("open", [save("pack", PUBLIC_PACK + used + confirm("publish wolves 2"))])


def test_the_fork_command_does_not_publish_a_table(save, tmp_path):
    World(save("pack", PACK)).export(tmp_path / "pack.tar")
    files = ["--source", tmp_path / "pack.tar", "--module", save("pack", PUBLIC_PACK)]
    result = CliRunner().invoke(app, ["fork", "--as", "open", "--data", str(tmp_path / "open"), *map(str, files)])
    assert result.exit_code != 0
    assert "private table wolves" in " ".join(result.output.split())


def test_without_a_view_the_state_the_map_and_the_objects_are_public(world):
    ada, bob = world.agents(["ada", "bob"])
    bob.act("object.create", object_id="lamp", data=1)
    bob.act("object.create", object_id="record-bob", data="the hash of a transcript")
    bob.act("message.send", to="ada", body="hello")
    ada.act("message.send", to="bob", body="private")
    state = player_state(world)
    assert state.view("ada")["states"] == {"open": {"count": 0}}
    assert state.view("ada")["others"] == {"count": 1, "nearest": [{"id": "bob", "position": [2, 0]}]}
    assert state.rows("ada", "agents", limit=1) == {"rows": {"ada": [0, 0]}, "more": True, "after": "ada"}
    assert state.rows("ada", "agents", after="ada") == {"rows": {"bob": [2, 0]}, "more": False}
    assert [*state.rows("ada", "objects")["rows"]] == ["lamp"]
    assert [mail["body"] for mail in state.rows("ada", "mail")["rows"].values()] == ["hello"]
    assert [*state.rows("bob", "seals", prefix="record-bob")["rows"]] == ["record-bob"]
    assert state.rows("ada", "seals", prefix="record-bob")["rows"] == {}
    assert state.rows("bob", "seals", prefix="lamp")["rows"] == {}


def test_the_nearest_agents_of_a_crowd_come_from_the_spatial_index(world):
    world.agents([f"far-{number}" for number in range(300)], 1000, 1000)
    world.agents(["ada"], 15, 15)
    world.agents(["bob"], 17, 15)
    others = player_state(world).view("ada")["others"]
    assert others == {"count": 301, "nearest": [{"id": "bob", "position": [17, 15]}]}


def test_a_page_ends_after_a_limited_number_of_hidden_entries():
    class Seals:
        def get(self, key):
            return b"\xa0" if key == b"left/ada" else None

        def items(self, prefix=b"", *, after=b""):
            return ((b"object/record-%08d" % number, b"\xa0") for number in range(10**8))

    page = PlayerState(Seals(), {"modules": {}}, None).rows("ada", "objects")
    assert page == {"rows": {}, "more": True, "after": f"record-{MAX_SCANNED_ENTRIES - 1:08d}"}


def test_an_agent_keeps_its_view_after_leaving_and_a_stranger_has_none(vault):
    vault.agent("dealer").act("vault.deal", player="ada", card="ace")
    vault.agent("dealer").act("vault.deal", player="eve", card="king")
    vault.agent("ada").act("agent.leave")
    state = player_state(vault)
    assert (state.view("ada")["active"], state.view("ada")["views"]["vault"]["hand"]) == (False, "ace")
    with pytest.raises(NotFound, match="is not registered"):
        state.view("eve")
    with pytest.raises(NotFound, match="is not registered"):
        state.rows("eve", "vault.hands")
    for table in ("agents", "objects", "vault.hands/bob", "vault._migrations", "row"):
        with pytest.raises(NotFound, match=r"choose one of mail, vault\.scores"):
            state.rows("bob", table)


def test_no_built_in_event_about_another_agent_is_visible():
    fields = ("agent_id", "actor_id", "from", "to", "owner", "author", "approver")
    events = [
        {"event_id": 1, "tick": 1, "caused_by": "", "kind": kind, "payload": dict.fromkeys(fields, "bob")}
        for kind in _APPLY.keys() - {"module.emitted"}
    ]
    assert len(events) > 30
    assert visible_events({"events": events}, "ada") == []


def test_the_guide_runs_and_an_archive_gives_the_documented_view(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    auction = GUIDE.partition("## Commit and reveal")[0]  # test_rule_guides.py runs the rest
    rules, experiment, player = re.findall(r"```python\n(.*?)```", auction, re.DOTALL)
    Path("auction.py").write_text(rules, encoding="utf-8")
    names = {}
    exec(experiment + player, names)
    world = names["world"]

    def run(command):
        result = CliRunner().invoke(app, command.split())
        assert result.exit_code == 0, result.output
        return result.output

    for command, output in re.findall(r"^\$ agentworld (.*)\n([^$`…]*)", GUIDE, re.MULTILINE):
        assert run(command).startswith(output)
    for height in range(1, world.height + 1):
        command = f"inspect view ada --source auction.tar --height {height} --from 1 -o json"
        recomputed = json.loads(run(command))
        assert world.view("ada", height=height).items() <= recomputed.items()
    assert recomputed["events"] == events_for(world, "ada")
    assert asyncio.run(names["play"](world.connect)) == {"bids": 3, "my_bid": None, "winner": "ada"}


@pytest.mark.parametrize(
    ("call", "parts"),
    [
        ('emit("cards.dealt", card=1)', ()),
        ('emit("cards.dealt", to=["ada"])', ("events",)),
        ('emit("cards." + action.agent, to=["ada"])', ("events",)),
        ('emit("cards.dealt", **action.payload)', ("events",)),
    ],
)
def test_every_event_that_may_have_recipients_counts_as_a_secret(call, parts):
    source = f'from agentworld import emit, on\n@on("cards.deal")\ndef deal(state, action):\n    {call}\n'
    code, manifest = build_script("cards.py", source.encode())
    assert hidden_parts(described_by([(parse_manifest(manifest), code)])["modules"]["cards"]) == parts


def test_a_long_list_of_plain_items_is_checked_within_the_fuel(save):
    rules = save("sums", '@on("sums.add")\ndef add(state, action, ys: list[int]):\n    pass\n')
    ada = World(rules, strict=False, fuel_limit=10_000_000).agent("ada")
    ada.act("sums.add", ys=[1] * 1000)
    with pytest.raises(ActionNotTaken, match="ys must be a list, each a whole number"):
        ada.act("sums.add", ys=[1] * 1000 + [True])
