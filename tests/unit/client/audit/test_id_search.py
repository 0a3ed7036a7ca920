"""An ID is found by its first digits in the whole history, and a search never hides what it has left out."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from agentworld_client.audit.id_search import ACTION, Found, IdKind, find_id, parse_height_or_id
from agentworld_client.errors import GatewayError
from agentworld_client.gateway import GatewayClient
from agentworld_client.query.short_ids import AmbiguousId, NotIndexed
from agentworld_core.errors import InvalidField, NotFound
from agentworld_core.messages import BlockBundle
from tests.unit.client.chain_source import ChainSource, a_chain
from tests.unit.core.ledger.chains import Chain

pytestmark = pytest.mark.quick


TWINS = {2: "abcdef01" + "a" * 56, 8: "abcdef01" + "b" * 56}
TWIN = IdKind("twin", "twin", lambda bundle: [TWINS.get(bundle.block.height, "")])


@pytest.fixture(scope="module")
def chain() -> Chain:
    return a_chain()


class PrunedSource(ChainSource):
    """Lacks the first three blocks, and returns one block at a time."""

    async def blocks(self, start: int, *, limit: int = 64) -> tuple[BlockBundle, ...]:
        if start < 4:
            raise NotFound("pruned")
        return await super().blocks(start, limit=1)


@contextmanager
def gateway_that_answers(source: ChainSource, error: NotFound | InvalidField) -> Iterator[GatewayClient]:
    """Yield a client whose gateway serves the blocks of ``source``, and fails every lookup of an ID."""

    async def refuse(_name: str) -> None:
        raise GatewayError(error.as_dict(), status=error.http_status)

    client = GatewayClient("http://127.0.0.1:1")
    with pytest.MonkeyPatch.context() as patch:
        for name, method in {"receipt": refuse, "block": refuse, "blocks": source.blocks, "tip": source.tip}.items():
            patch.setattr(client, name, method)
        yield client


@pytest.mark.parametrize(
    ("text", "expected"),
    [("#1,200", 1200), ("00000008", 8), ("00000008…", "00000008"), ("12345678", "12345678"),
     (" `ABCDEF01B...`,", "abcdef01b"), ("0xabcdef01", "abcdef01")],
)  # fmt: skip
async def test_pasted_text_is_a_height_or_an_id(chain, text, expected):
    assert await parse_height_or_id(ChainSource(chain), text, field="id") == expected


async def test_ambiguous_digits_are_refused_with_the_candidates(chain):
    with pytest.raises(AmbiguousId) as caught:
        await find_id(ChainSource(chain), TWIN, "abcdef01")
    assert caught.value.as_dict()["candidates"] == list(TWINS.values())
    assert await find_id(ChainSource(chain), TWIN, "abcdef01b") == Found(TWINS[8], 8)


async def test_blocks_that_were_not_searched_are_named(chain, caplog):
    with pytest.raises(NotFound, match="lacks the blocks 1 to 3") as caught:
        await find_id(PrunedSource(chain), TWIN, "abcdef01a")
    assert caught.value.reason == "not_indexed"
    assert await find_id(PrunedSource(chain), TWIN, "abcdef01") == Found(TWINS[8], 8)
    assert "lacks the blocks 1 to 3" in caplog.text


async def test_the_blocks_before_a_gateways_index_are_scanned(chain):
    action_id = chain.bundles[0].batch.actions[0].action_id
    error = NotIndexed("action not found", first_height=2, field="action_id", value=action_id)
    with gateway_that_answers(ChainSource(chain), error) as client:
        assert await find_id(client, ACTION, action_id[:8]) == Found(action_id, 1)
