"""An answer about history that is empty or shorter than its question says why, and a time can stand for a height.

`QUESTION_SEEDS=50 make unit ARGS='-k random_questions'` asks more random questions.
"""

import asyncio
import datetime
import re
from contextlib import AsyncExitStack
from types import SimpleNamespace

import pytest

from agentworld.history import read_history
from agentworld.sources import open_source
from agentworld.world import World
from agentworld_client.audit.history import chain_at
from agentworld_client.events import EventFilter
from agentworld_client.history_reader import HistoryReader
from agentworld_client.query.bounds import Moment
from agentworld_client.query.extent import End
from agentworld_core.errors import InvalidField, NotAvailable, NotFound
from agentworld_util.child_process import agentworld_command
from agentworld_util.clock import unix_ms
from tests.effort import seeds
from tests.history_questions import ask_random_questions, read_everything
from tests.unit.cli.commands.test_events import HOUR_MS, MARKET
from tests.unit.cli.commands.test_proposal import done
from tests.unit.cli.test_cli import invoke, lines

DAY = "2026-01-01 UTC"
NAMES = {
    "kinds": ["market.traded", "market.*", "agent.moved", "action.rejected", "agent.left"],
    "agent": ["ada", "bob"],
    "row": ["accounts/", "accounts/ada", "accounts/bob"],
}


@pytest.fixture(scope="module")
def day(tmp_path_factory):
    """Return a world with a trade at each hour from 01:00 to 23:00, and a folder with its copies of noon and night."""
    folder = tmp_path_factory.mktemp("day")
    (folder / "market.py").write_text(MARKET)
    world = World([folder / "market.py"], strict=True)
    ada, bob = world.agent("ada"), world.agent("bob")
    for hour in range(1, 24):
        buyer, seller = (ada, bob) if hour % 3 else (bob, ada)
        world.step([buyer.action("market.buy", seller=seller.id, price=hour)], ms=HOUR_MS)
        if hour % 4 == 0:  # a second block with the same time
            world.step(
                [seller.action("agent.move", to=[hour, 0]), buyer.action("market.buy", seller="", price=-1)], ms=0
            )
        if hour in (12, 23):
            name = "noon" if hour == 12 else "night"
            world.export(folder / f"{name}.tar")
            done("import", folder / f"{name}.tar", "--node-data", folder / name)
    return world, folder


REBUILT_STATES = {}


@pytest.fixture
def states_rebuilt_once(monkeypatch):
    """Rebuild the state of each copy only once. Each question has a new reader, which would verify the blocks again."""

    async def rebuild_once(source, genesis, height):
        copy = type(source), height
        if copy not in REBUILT_STATES:
            REBUILT_STATES[copy] = await chain_at(source, genesis, height)
        return REBUILT_STATES[copy]

    monkeypatch.setattr("agentworld_client.history_reader.chain_at", rebuild_once)


@pytest.mark.usefixtures("states_rebuilt_once")
@pytest.mark.parametrize("seed", seeds("QUESTION_SEEDS", 2, some=2))
async def test_random_questions_get_the_plain_answer_or_an_explanation(day, seed):
    world, folder = day
    async with AsyncExitStack() as stack:
        places = ("night.tar", "noon.tar", "night", "noon")
        sources = [await stack.enter_async_context(open_source(str(folder / place))) for place in places]
        history = await read_everything(sources[0])
        present = {source: range((await source.tip()).height + 1) for source in (*sources, world._gateway)}
        outcomes = await ask_random_questions(seed, history, present, NAMES, count=40)
    assert outcomes.keys() == {"complete", "misnamed", "shortened", "refused"}


async def ask_every_reader(day, kind, **question):
    """Return the height and the name of each selected event, or the field that is refused, by reader."""
    world, archive = day[0], day[1] / "night.tar"
    flags = {"agent": "--agent", "start": "--from", "to": "--to"}
    words = [*([kind] if isinstance(kind, str) else kind), *(f"{flags[name]}={question[name]}" for name in question)]

    async def print_rows():
        printed = await asyncio.to_thread(invoke, "events", "--source", archive, "-ojson", *words)
        if printed.exit_code:
            raise InvalidField(printed.stderr, field=re.search("kind|agent", printed.stderr)[0])
        return lines(printed)

    async def stream():
        bounds = {name: question.get(name) for name in ("agent", "to")}
        events = me.events(question.get("start", 1), kind=kind, follow=False, **bounds)
        return [event async for event in events]

    readers = {
        "read_history": lambda: asyncio.to_thread(lambda: [*read_history(archive, kind, **question)]),
        "World.table": lambda: asyncio.to_thread(world.table, kind, **question),
        "World.events": lambda: asyncio.to_thread(world.events, kind, **question, seen_by=None),
        "GatewayClient.table": lambda: me.client.table(kind, **question),
        "ConnectedAgent.events": stream,
    }
    if kind != []:
        readers["agentworld events"] = print_rows
    answers = {}
    async with world.connect(agent="ada") as me:
        for name, read in readers.items():
            try:
                found = await read()
            except InvalidField as error:
                answers[name] = error.field
            else:
                answers[name] = [(e["height"], e["event"]) if type(e) is dict else (e.height, e.name) for e in found]
    return answers


@pytest.mark.parametrize(
    ("question", "expected"),
    [
        ({"kind": "market.traded, agent.moved"}, 28),
        ({"kind": ["market.*,agent.moved", "action.rejected"]}, 33),
        ({"kind": "market.traded", "agent": "bob"}, 7),
        ({"kind": "market.traded", "agent": "agent/ada", "start": 4, "to": "7"}, 2),
        ({"kind": "market.traded", "start": "2026-01-01T20:00Z"}, 4),
        ({"kind": "market.traded", "to": datetime.datetime(2026, 1, 1, 3, tzinfo=datetime.UTC)}, 3),
        ({"kind": "*", "agent": "bob", "start": 2, "to": 2}, 1),
        ({"kind": "*", "to": 0}, 0),
        ({"kind": "market.*.x"}, "kind"),
        ({"kind": ""}, "kind"),
        ({"kind": []}, "kind"),
        ({"kind": "*", "agent": "Bob!"}, "agent"),
    ],
    ids=str,
)
async def test_the_same_arguments_mean_the_same_to_every_reader(day, question, expected):
    answers = await ask_every_reader(day, **question)
    answer = answers["read_history"]
    assert answers == dict.fromkeys(answers, answer)
    assert (answer if isinstance(answer, str) else len(answer)) == expected


def test_a_program_that_means_the_events_that_an_agent_sees_is_not_given_those_that_concern_it(day):
    world = day[0]
    with pytest.raises(InvalidField, match="pass seen_by= instead"):
        world.events("market.traded", agent="bob")
    assert len(world.events("market.traded", seen_by="bob")) == 23
    assert len(world.events("market.traded", seen_by="bob", agent="bob", start=-1)) == 7
    assert world.events("market.traded", seen_by="ada", agent="bob") == []  # a player sees only its own causes
    with pytest.raises(NotFound, match="there is no agent bobb"):
        world.table(agent="bobb")


async def test_an_archive_can_be_read_by_many_threads_at_once(day):
    async with open_source(str(day[1] / "night.tar")) as archive:
        heights = [*range(1, day[0].height + 1)] * 10
        assert [bundle.block.height for bundle in await asyncio.gather(*map(archive.block, heights))] == heights


def test_half_a_day_is_not_returned_as_the_whole(day):
    noon = day[1] / "noon.tar"
    assert len([*read_history(noon, "market.traded", start=DAY)]) == 12
    with pytest.raises(NotAvailable, match="this copy of the world ends there"):
        next(read_history(noon, "market.traded", start=DAY, to=DAY))
    printed = invoke("events", "market.traded", "--source", noon, "--from", DAY, "--to", DAY)
    assert (printed.exit_code, printed.stdout) == (3, "")
    with pytest.raises(NotAvailable, match=r"pass to=\d+"):
        next(read_history(noon, to=99))


@pytest.mark.parametrize(
    ("question", "message"),
    [
        ({"kind": "market.tradd"}, "no module emits the event market.tradd; did you mean market.traded?"),
        ({"kind": "market.buy"}, "it names an action: to list those actions, ask for action.taken"),
        ({"kind": "market.traded,markt.*"}, "no module emits the event markt.*"),
        ({"table": "account"}, "has no table account; its tables: accounts, market; did you mean accounts?"),
        ({"table": "markt.accounts"}, "there is no module markt; active modules: market"),
        ({"row": "accounts/adda"}, "has no row accounts/adda; did you mean ada?"),
        ({"row": "market.acounts/ada"}, "market has no table acounts"),
        ({"agent": "bobb"}, "there is no agent bobb; did you mean bob?"),
    ],
    ids=lambda value: next(iter(value.values())) if isinstance(value, dict) else "",
)
@pytest.mark.usefixtures("states_rebuilt_once")
def test_python_and_the_commands_explain_a_name_alike(day, caplog, question, message):
    archive, ((option, name),) = day[1] / "night.tar", question.items()
    list(read_history(archive, **question))
    (warning,) = caplog.messages
    assert message in warning
    for words in (["events", *([] if option == "kind" else [f"--{option}"]), name], ["follow", f"--{option}", name]):
        printed = invoke(*words, "--source", archive)
        assert (printed.exit_code, f"warning {warning}\n" in printed.stderr) == (0, True)


async def test_an_in_process_world_and_its_clients_explain_a_name_like_the_reader(day, caplog):
    world, folder = day
    list(read_history(folder / "night.tar", "market.buy"))
    with pytest.raises(NotFound) as refusal:
        world.table("market.buy")
    async with world.connect(agent="ada") as ada:
        assert await ada.client.table("market.buy") == []
        assert [event async for event in ada.events(1, kind="market.buy", follow=False)] == []
        assert caplog.messages == [refusal.value.message] * 3
        with pytest.raises(NotFound) as refusal:
            world.rows("market", "acounts")
        assert await ada.client.rows("market", "acounts") == {}
    assert caplog.messages[3:] == [refusal.value.message]
    printed = await asyncio.to_thread(invoke, "inspect", "rows", "market", "acounts", "--source", folder / "night")
    assert refusal.value.message in printed.stderr


async def test_waiting_for_something_that_has_not_happened_yet_is_quiet(day, caplog):
    world, folder = day
    assert [*read_history(folder / "night.tar", "market.noted"), *read_history(folder / "night", table="market")] == []
    async with world.connect(agent="ada") as ada:
        assert await ada.client.table("market.traded", start=world.height + 1) == []
        assert await ada.client.rows("market", "market") == {}
    assert not caplog.messages


async def test_an_agent_that_reads_to_the_latest_block_hears_of_a_doubt(day, monkeypatch):
    async def find_end(_source, **_options):
        return End(5, "the gateway is stalled")

    async with day[0].connect(agent="ada") as ada:
        monkeypatch.setattr("agentworld_client.query.ranges.find_end", find_end)
        with pytest.raises(NotAvailable, match="after height 5 may be missing, because the gateway is stalled"):
            await anext(ada.events(1, follow=False))


async def test_every_reader_of_a_running_world_reports_a_start_beyond_the_next_block(day, caplog):
    world = day[0]
    async with world.connect(agent="ada") as ada:
        for start in (world.height + 1, 99):
            assert world.events(start=start) == await ada.client.table(start=start) == []
            assert [event async for event in ada.events(start, follow=False)] == []
    assert caplog.messages == [f"the latest height is {world.height}, which is before the range"] * 3


async def test_an_agent_that_reads_to_a_height_does_not_wait_for_it(day):
    world = day[0]
    async with world.connect(agent="ada") as ada:
        assert [event async for event in ada.events(to=world.height)] == world.events()
        with pytest.raises(NotAvailable, match=f"has not reached height 99.*pass to={world.height}"):
            await anext(ada.events(to=99))


def test_rules_that_compute_names_get_a_hint_but_no_error(tmp_path, caplog):
    (tmp_path / "market.py").write_text(MARKET.replace('"market.noted"', '"market." + text'))
    world = World([tmp_path / "market.py"], strict=True)
    world.agent("ada").act("market.note", text="trade")
    world.export(tmp_path / "world.tar")
    for kind in ("market.buy", "market.trade", "other.thing"):
        assert world.table(kind) == [*read_history(tmp_path / "world.tar", kind)]
    in_process, from_archive = caplog.messages
    assert in_process == from_archive
    assert "no module declares the event market.buy; it names an action" in in_process


def test_a_fork_says_that_it_lacks_earlier_events(day, tmp_path, caplog):
    fork = day[0].fork("later")
    fork.step(ms=HOUR_MS)
    fork.export(tmp_path / "fork.tar")
    assert [*read_history(tmp_path / "fork.tar", "market.traded", start=DAY)] == []
    assert "a fork lacks the events of its origin" in caplog.text


def test_a_time_stands_for_a_height(day, tmp_path):
    world, folder = day
    source = ("--source", folder / "night.tar")
    height_at = {row["price"]: row["height"] for row in world.table("market.traded")}
    two, three = "2026-01-01 02:30 UTC", "2026-01-01T03:00Z"
    for words in (["state", "market"], ["rows", "market", "accounts"], ["agent", "ada"], ["view", "ada"]):
        assert done("inspect", *words, "--height", two, *source) == done(
            "inspect", *words, "--height", height_at[2], *source
        )
    assert done("inspect", "block", three, *source)["height"] == height_at[3]
    assert done("inspect", "view", "ada", "--from", two, *source)["events"][0]["tick"] == height_at[3]
    assert done("diff", two, three, *source) == done("diff", height_at[2], height_at[3], *source)
    assert done("diff", three, three, *source) == done("diff", height_at[2], height_at[3], *source)
    assert done("diff", DAY, DAY, *source) == done("diff", 0, "HEAD", *source)
    fork = done("fork", "--as", "early", "--height", two, "--data", tmp_path / "early", *source)
    assert fork["origin"]["height"] == height_at[2]
    rules = folder / "market.py"
    checked = done("debug", rules, "--from", two, "--to", three, *source)
    assert checked == done("debug", rules, "--from", height_at[3], "--to", height_at[3], *source)
    saved = done("debug", three, "--save-rules", tmp_path / "rules", *source)
    assert saved["height"] == height_at[3]


@pytest.mark.parametrize(
    ("words", "exit_code", "message"),
    [
        (["inspect", "rows", "--height", "2026-01-01 18:00 UTC"], 0, "the state at 2026-01-01T18:00:00.999Z may"),
        (["inspect", "rows", "--height", "2025-12-31 UTC"], 1, "is before the beginning of the world"),
        (["inspect", "block", "2025-12-31 UTC"], 1, "give a later time"),
        (["inspect", "rows", "--height", "soon"], 2, "is neither a height nor a time"),
        (["inspect", "rows", "--height", "-1"], 2, "is neither a height nor a time"),
        (["diff", "3/4/2026", "HEAD"], 2, "write it as YYYY-MM-DD"),
        (["debug", "--from", "2026-01-01 02:10 UTC", "--to", "2026-01-01 02:20 UTC"], 1, "no block in this range"),
        (["events", "--from", "2026-01-01 18:00 UTC"], 0, "which is before the range"),
        (["events", "--to", "2025-12-31 UTC"], 0, "the range ends before the beginning of the world"),
    ],
)
def test_a_time_that_the_source_does_not_cover_is_reported(day, words, exit_code, message):
    result = invoke(*words, "--source", day[1] / "noon.tar")
    assert (result.exit_code, message in result.stderr) == (exit_code, True), result.output


async def test_a_quiet_period_of_a_running_world_is_a_complete_answer(day):
    notes = []
    reader = HistoryReader(day[0]._gateway, tell=notes.append)
    quiet = Moment(day[0].table()[-1]["time_ms"] + 1)
    for to in (None, quiet):
        assert not await reader.find_heights(quiet, to)
    assert not notes
    await reader.find_heights(Moment(unix_ms() + HOUR_MS), None)
    assert "which is before the range" in notes[0].text


def test_follow_says_that_nothing_has_matched(day):
    result = invoke("follow", "--kind", "market.noted", "--source", day[1] / "noon.tar")
    assert (result.stdout, result.stderr.splitlines()[-1]) == ("", "no matching events in these blocks")


async def test_follow_does_not_doubt_a_deleted_row_that_it_prints(day):
    world, notes = day[0].fork("notes"), []
    for text in ("hello", ""):
        world.agent("eve").act("market.note", text=text)
    reader = HistoryReader(world._gateway, tell=notes.append)
    blocks = reader.follow(EventFilter(row="market/a/b"), 1, world.height, waits=True)
    assert (len([block async for block in blocks]), notes) == (2, [])


async def test_follow_warns_about_a_name_before_it_waits(day):
    def stop(note):
        raise InterruptedError(note.text)

    reader = HistoryReader(day[0]._gateway, tell=stop)
    for start in (None, 1):
        with pytest.raises(InterruptedError, match=r"did you mean market\.traded"):
            await asyncio.wait_for(anext(reader.follow(EventFilter(("market.tradd",)), start, None, waits=True)), 60)


def test_a_view_from_a_time_without_later_blocks_has_no_events(day):
    result = invoke("inspect", "view", "ada", "--from", "2026-01-01 18:00 UTC", "--source", day[1] / "noon.tar")
    assert (result.exit_code, "no events" in result.stdout) == (0, True), result.output
    assert "which is before the range" in result.stderr


def test_debug_judges_a_range_of_times_like_events(day):
    question = ("--from", DAY, "--to", DAY, "--source", day[1] / "noon.tar")
    assert invoke("debug", day[1] / "market.py", *question).stderr == invoke("events", *question).stderr


def test_a_pasted_unix_time_is_a_time_unless_it_starts_an_id(day, monkeypatch):
    source, trade = ("--source", day[1] / "night.tar"), day[0].table("market.traded")[1]
    assert done("diff", 0, trade["time_ms"], *source) == done("diff", 0, trade["height"], *source)
    assert done("inspect", "block", trade["time_ms"], *source)["height"] == trade["height"]

    async def find_id(*_arguments, **_options):
        return SimpleNamespace(id="f" * 64, height=1)

    monkeypatch.setattr("agentworld_cli.debug.target.find_id", find_id)
    assert done("diff", 0, trade["time_ms"], *source) == done("diff", 0, 1, *source)


def test_the_warnings_about_a_bucket_are_logged(day, caplog, capsys, monkeypatch):
    def read_archive_instead(*words):
        return agentworld_command(*(word.replace("s3://worlds", str(day[1])) for word in words))

    list(read_history(day[1] / "noon.tar", "market.tradd"))
    monkeypatch.setattr("agentworld.history.agentworld_command", read_archive_instead)
    list(read_history("s3://worlds/noon.tar", "market.tradd"))
    from_archive, from_bucket = caplog.messages
    assert (from_bucket, capsys.readouterr().err) == (from_archive, "")


async def test_kinds_that_are_separated_by_commas_are_judged_one_by_one(day):
    notes, gateway = [], day[0]._gateway
    wanted = EventFilter(("market.traded,market.noted",))
    await HistoryReader(gateway, tell=notes.append).explain_unmatched(wanted, {"market.traded"})
    assert not notes
