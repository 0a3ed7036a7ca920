"""The index of events and rows in a data directory from 0.6.0 on is used as it is, and answers like a scan."""

from contextlib import closing
from pathlib import Path

import pytest

from agentworld_client.events import EventFilter
from agentworld_client.gateway import GatewayClient
from agentworld_client.query.search_keys import search_keys
from agentworld_node.ledger.data_dir import read_world
from agentworld_node.ledger.offline import DataDirSource
from tests.archives import extract
from tests.compat.conftest import RELEASE_7, since
from tests.history_questions import History, ask_random_questions, read_everything

NAMES = {
    "kinds": ["pond.caught", "pond.*", "agent.moved", "agent.registered"],
    "agent": ["ada", "bob", "cy"],
    "row": ["catches/", "catches/ada", "catches/cy"],
}


@pytest.fixture(params=since(RELEASE_7))
def world(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    extract(request.param / "tickets.tar.xz", tmp_path)
    return tmp_path / "world"


async def check_answers(source: DataDirSource | GatewayClient, history: History) -> None:
    heights = range(len(history.times))
    assert (await ask_random_questions(0, history, {source: heights}, NAMES, count=30))["complete"]


async def test_the_index_is_complete_and_narrows_a_search_to_the_blocks_that_a_scan_finds(world):
    with closing(DataDirSource(world)) as source:
        history = await read_everything(source)
    end = len(history.times)
    questions = [
        (EventFilter(kinds=("pond.caught",)), lambda fact: fact.name == "pond.caught"),
        (EventFilter(agent="cy"), lambda fact: "cy" in fact.agents),
        (EventFilter(row="catches/bob"), lambda fact: "catches/bob" in fact.rows),
    ]
    with closing(read_world(world / "nodes/pond-0/data")) as database:
        assert database.unindexed_heights(1, end, limit=end) == []
        for wanted, matches in questions:
            scanned = {fact.height for fact in history.facts if matches(fact)}
            listed = set(database.heights_with(search_keys(wanted), 1, end, limit=end))
            assert set() < scanned <= listed
            assert len(listed) < 10 < end // 10  # the index may list a block without a match


async def test_the_directory_answers_like_a_scan(world):
    """``test_ticket_world`` asks the restarted node the same questions."""
    with closing(DataDirSource(world)) as source:
        await check_answers(source, await read_everything(source))
