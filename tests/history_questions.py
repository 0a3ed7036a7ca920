"""Random questions about a history, whose answers must equal a plain filter over all blocks, or say why they do not."""

from __future__ import annotations

import random
from collections import Counter
from operator import ge, gt, le
from typing import NamedTuple

from agentworld_client.formats.event_text import HIDDEN_KINDS
from agentworld_client.gateway import GatewayClient
from agentworld_client.history_reader import HistoryReader
from agentworld_client.query.bounds import Moment
from agentworld_client.query.selection import build_filter
from agentworld_core.errors import AgentWorldError
from agentworld_core.ledger.journal import read_events

UNKNOWN = {"kinds": ["agent.move", "gardn.*"], "agent": ["nobody"], "row": ["acounts/", "nothing/here"]}


class Fact(NamedTuple):
    height: int
    kind: str
    name: str
    agents: set[str]
    rows: list[str]


class History(NamedTuple):
    """The time of each height, and all events."""

    times: list[int]
    facts: list[Fact]


async def read_everything(source) -> History:
    history = History([(await source.genesis()).created_at_ms], [])
    for height in range(1, (await source.tip()).height + 1):
        bundle = await source.block(height)
        history.times.append(bundle.block.timestamp_ms)
        blobs = {segment.content_hash: await source.blob(segment.content_hash) for segment in bundle.block.segments}
        actors = {action.action_id: action.actor_id for action in bundle.batch.actions}
        for event in read_events(bundle.block.segments, blobs.__getitem__):
            payload = event.payload
            name = payload["kind"] if event.kind == "module.emitted" else event.kind
            agents = {actors.get(event.caused_by), payload.get("agent_id"), payload.get("actor_id")}
            rows = [*payload["rows"]] if event.kind == "module.rows_changed" else []
            history.facts.append(Fact(height, event.kind, name, agents, rows))
    return history


def filter_plainly(history, heights, kinds, agent, row):
    def is_like(name, pattern, wildcard):
        return name == pattern or (pattern.endswith(wildcard) and name.startswith(pattern.removesuffix("*")))

    facts = [fact for fact in history.facts if fact.height in heights and agent in (None, *fact.agents)]
    if row:
        return [(fact.height, path) for fact in facts for path in fact.rows if is_like(path, row, "/")]
    if kinds:
        return [(fact.height, fact.name) for fact in facts if any(is_like(fact.name, kind, "*") for kind in kinds)]
    return [(fact.height, fact.name) for fact in facts if fact.kind not in HIDDEN_KINDS]


def draw_bound(draw, times):
    height = draw.randrange(len(times))
    beyond = draw.choice([len(times) + 5, Moment(times[-1] + 10**12), Moment(times[0] - 1)])
    return draw.choice([None, None, height, height, Moment(times[height] + draw.choice([-1, 0, 1])), beyond])


async def ask_random_questions(seed, history, sources, names, *, count):
    """Ask each source the same questions, and return how often each outcome has occurred.

    ``sources`` maps a source to the heights that it has. ``names`` has the world's ``kinds``, ``agent`` and ``row``.
    """
    draw, outcomes = random.Random(seed), Counter()

    def draw_name(part):
        return draw.choice([None, *names[part]] if draw.random() < 0.85 else UNKNOWN[part])

    for _ in range(count):
        agent, row = draw_name("agent"), draw_name("row") if draw.random() < 0.4 else None
        kinds = [] if row else [kind for kind in (draw_name("kinds"), draw_name("kinds")) if kind]
        start, to = draw_bound(draw, history.times), draw_bound(draw, history.times)
        for source, present in sources.items():
            question = f"seed {seed}: {kinds} {agent} {row} from {start} to {to}, of {source} with {present}"
            try:
                outcomes[await check_answer(history, source, present, (start, to), (kinds, agent, row))] += 1
            except AssertionError as error:
                raise AssertionError(f"{question}: {error}") from error
    return outcomes


async def check_answer(history, source, present, bounds, selection):
    (start, to), (kinds, agent, row) = bounds, selection

    def position(bound, height):
        return (history.times[height], bound.time_ms) if isinstance(bound, Moment) else (height, bound)

    heights = {height for height in range(len(history.times)) if start is None or ge(*position(start, height))}
    heights = {height for height in heights if to is None or le(*position(to, height))}
    # A copy can vouch for the end of a range of times only if it has a later block.
    ends_within = to is None or gt(*position(to, present[-1])) or to == present[-1]
    is_covered = bool(heights) and ends_within and heights - {0} <= set(present)
    notes = []
    reader = HistoryReader(source, tell=notes.append)
    try:
        wanted = build_filter(kinds or None, agent=agent, row=row)
        batches = reader.read_records(wanted, await reader.find_heights(start, to))
        columns = [record.columns async for batch in batches for record in batch]
    except AgentWorldError as error:
        # The search for a time needs the block before it.
        assert not is_covered or min(heights) <= present[0] > 1, f"a covered range was refused: {error}"  # noqa: PT017
        return "refused"
    answer = [(each["height"], f"{each['table']}/{each['key']}" if row else each["event"]) for each in columns]
    assert answer == filter_plainly(history, heights & set(present), *selection)
    warnings = " ".join(note.text for note in notes if note.is_warning)
    assert answer or notes, "an empty answer has no explanation"
    if answer != filter_plainly(history, heights, *selection):
        assert min(heights - {0}) >= present[0], "pruned blocks were skipped"
        is_copy_to_its_end = to is None and not isinstance(source, GatewayClient) and "ends at height" in str(notes)
        assert warnings or is_copy_to_its_end, "a part was returned as the whole"
        return "shortened"
    unknown = [name for name in (*kinds, agent, row) if any(name in each for each in UNKNOWN.values())]
    for name in unknown:
        assert name.partition("/")[0] in warnings, f"the unknown name {name} was not reported"
    assert unknown or not is_covered or not warnings, f"a complete answer has a warning: {warnings}"
    return "misnamed" if unknown else "complete"
