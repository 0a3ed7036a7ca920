"""Anti-entropy for signed sets: nodes converge on the same set, even if some peers serve invalid items."""

import asyncio
import hashlib
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager

from agentworld_core.codec import decode, encode
from agentworld_core.errors import InvalidSignature
from agentworld_core.ids import protocol
from agentworld_core.membership.revocation import RevocationSet
from agentworld_core.messages import Revocation
from agentworld_core.peer_scores import PeerScores
from agentworld_node.metrics import Metrics
from agentworld_node.network.interface import Peer
from agentworld_node.sync.signed_set import RefusedMessages, SetComparison, SignedSet, SignedSetExchange
from tests.memory_network import MemoryHub
from tests.unit.core.membership.worlds import WORLD, statement
from tests.unit.node.rig import background_tasks
from tests.unit.node.sync.slow_links import SlowDownloads
from tests.waiting import eventually


class Signed(SignedSet[Revocation]):
    """An in-memory set of revocations, which rejects those without a signature."""

    gossip = "membership.revoke"
    request = "compare_revocations"

    def __init__(self, *items: Revocation):
        self.held = RevocationSet(items)

    @property
    def digest(self) -> str:
        return self.held.hash

    def items(self) -> Iterable[Revocation]:
        return self.held.statements

    def label(self, item: Revocation) -> int:
        return int(item.key_id[:16], 16)

    def decode(self, payload: bytes) -> Revocation:
        return decode(Revocation, payload)

    def needs(self, item: Revocation, storing: Sequence[Revocation]) -> bool:
        return item.key_id not in self.held and item not in storing

    def check(self, item: Revocation, _peer_id: str) -> None:
        if not item.signatures:
            raise InvalidSignature("is not signed")

    async def add(self, item: Revocation) -> bool:
        return self.held.add(item)


def key(letter: str) -> str:
    return letter * 32


def signed(letters: Iterable[str]) -> list[Revocation]:
    return [statement(key(letter), "gov") for letter in letters]


@asynccontextmanager
async def exchanges(
    sets: dict[str, Signed], metrics: Metrics, *, by_themselves: bool = False
) -> AsyncIterator[dict[str, SignedSetExchange[Revocation]]]:
    """Yield the exchanges of fully connected nodes. They reconcile periodically only if ``by_themselves`` is set."""
    hub, refused = MemoryHub(), RefusedMessages(metrics, PeerScores())
    async with AsyncExitStack() as stack:
        networks = {name: hub.network(name) for name in sets}
        for name, network in networks.items():
            network.set_peers([Peer(other) for other in sets if other != name])
            await network.start()
            stack.push_async_callback(network.stop)
        made = {
            name: SignedSetExchange(items, world_id=WORLD, network=networks[name], refused=refused)
            for name, items in sets.items()
        }
        async with background_tasks() as tasks:
            for name, exchange in made.items():
                if by_themselves:
                    exchange.start(tasks)
                else:
                    networks[name].serve(protocol(Signed.request), exchange._serve)
            yield made


async def test_nodes_converge_on_the_union_of_all_valid_items():
    metrics, lie = Metrics(), statement(key("d"))
    sets = {"pa": Signed(*signed("ab")), "pb": Signed(*signed("bc")), "pc": Signed(), "liar": Signed(lie)}
    honest = [sets[name].held for name in ("pa", "pb", "pc")]
    async with exchanges(sets, metrics, by_themselves=True):
        await eventually(lambda: all(held.key_ids == set(map(key, "abc")) for held in honest), seconds=60, pause=1)
        await eventually(lambda: metrics.total("agentworld_messages_refused_total") >= len(honest), seconds=60, pause=1)
        assert all(lie.key_id not in held for held in honest)


async def test_traffic_is_proportional_to_the_difference_and_not_to_the_set_size():
    common = [
        statement(hashlib.blake2b(bytes([n % 256, n // 256]), digest_size=16).hexdigest(), "gov") for n in range(600)
    ]
    sets = {"pa": Signed(*common[:590]), "pb": Signed(*common[10:])}
    async with exchanges(sets, Metrics()) as nodes:
        sent = []
        request = nodes["pa"]._network.request

        async def counting(peer_id: str, name: str, payload: bytes, **options: float) -> bytes:
            answer = await request(peer_id, name, payload, **options)
            sent.append(len(payload) + len(answer))
            return answer

        nodes["pa"]._network.request = counting
        assert await nodes["pa"].reconcile("pb") == SetComparison(in_sync=False, missing=10, merged=10)
        assert await nodes["pa"].reconcile("nobody") is None
        assert sum(sent) < 10 * len(encode(common[0])) + 2048


async def test_a_trickling_peer_does_not_delay_the_comparison_with_the_others():
    sets = {"pa": Signed(), "pb": Signed(*signed("b")), "pc": Signed(*signed("c"))}
    async with exchanges(sets, Metrics(), by_themselves=True) as made:
        SlowDownloads(made["pa"]._network).peer_rates["pb"] = 0  # type: ignore[arg-type]
        for name in ("pb", "pc"):
            vars(made[name]._network)["publish"] = lambda *_: asyncio.sleep(0)
        await eventually(lambda: key("c") in sets["pa"].held, pause=1)
