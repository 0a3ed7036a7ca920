"""Fault injection. Each fault in ``scenario.FAULTS`` is implemented by the private method of the same name.

Faults happen in numbered steps that are drawn from the seed. The shrinker can skip any step without changing the draws
of the others.
"""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING

from agentworld_core.consensus.events import LinksObserved, PersistVote
from agentworld_core.consensus.recovery import RecoveryState
from agentworld_core.membership.directory import CRASH, DirectoryChanges
from agentworld_core.messages import Directory
from tests.simulation.node import GENERATIONS, LEASE, SimNode, key_of
from tests.simulation.oracles import needed_weight
from tests.unit.core.membership.worlds import member, statement, successor, with_member, without_member

if TYPE_CHECKING:
    from tests.simulation.world import World

HOUR_MS = 3_600_000


class Chaos:
    """Injects faults into a world at random intervals until it is stopped."""

    def __init__(self, world: World):
        self.world = world
        self.kernel = world.kernel
        self.rng = world.kernel.rng("chaos")
        self.running = True
        self.steps = 0
        self.restored: SimNode | None = None
        self.governed: list[Directory] = []

    def step(self) -> None:
        """Inject one of the enabled faults and schedule the next step."""
        if not self.running:
            return
        scenario = self.world.scenario
        low, high = scenario.every_ms
        number, self.steps = self.steps, self.steps + 1
        # Each step has its own random stream, so that skipping a step does not change the others.
        self.rng = self.kernel.rng(f"chaos/{number}")
        self.kernel.after(self.rng.randint(low, high), self.step)
        if scenario.faults and number not in scenario.skip:
            kind = self.rng.choices(list(scenario.faults), weights=list(scenario.faults.values()))[0]
            self.kernel.reach(f"fault {kind}")
            getattr(self, "_" + kind.replace("-", "_"))()

    def stop(self) -> None:
        """Stop injecting faults, heal the network and the lease service, and restart the nodes that are down."""
        world = self.world
        self.running = False
        self.kernel.note("world", "heals", "")
        world.net.join()
        world.lease_store.away = False
        world.lease_store.join()
        for node in world.nodes:
            node.paused_until = 0
            node.disk.slow_until = 0
            node.misjudges_until = 0
            if node.up and node.wrongly_rejected_height > node.chain.height:
                node.crash()  # a verdict is final, so the node counts as faulty until it restarts
            node.boot_if_down()

    # The network

    def _ends(self) -> list[str]:
        ends = self.world.net.ends
        self.rng.shuffle(ends)
        return ends

    def _maybe_join(self) -> bool:
        """With a probability of 25%, heal the network instead of partitioning it. Return whether it was healed."""
        if self.rng.random() < 0.25:
            self.world.net.join()
            return True
        return False

    def _split(self) -> None:
        ends = self._ends()
        cut = self.rng.randint(0, len(ends))
        if cut in (0, len(ends)):
            self.world.net.join()
        else:
            self.world.net.split([ends[:cut], ends[cut:]])

    def _shatter(self) -> None:
        groups: dict[int, list[str]] = {}
        for end in self._ends():
            groups.setdefault(self.rng.randrange(4), []).append(end)
        if not self._maybe_join():
            self.world.net.split(list(groups.values()))

    def _isolate(self) -> None:
        ends = self._ends()
        if not self._maybe_join():
            self.world.net.split([ends[:1], ends[1:]])

    def _one_way(self) -> None:
        ends = self.world.net.ends
        links = [(a, b) for a in ends for b in ends if a != b and self.rng.random() < 0.3]
        if not self._maybe_join():
            self.world.net.cut(links, description=" ".join(f"{a}>{b}" for a, b in links))

    def _bridge(self) -> None:
        ends = self._ends()
        cut = self.rng.randint(1, len(ends))
        if not self._maybe_join():
            self.world.net.split([[*ends[1:cut], ends[0]], [ends[0], *ends[cut:]]])

    def _clog(self) -> None:
        end = self.rng.choice(self.world.net.ends)
        self.world.net.clog(end, self.kernel.now + self.rng.choice((300, 1500, 5000)))

    # Nodes

    def _stop(self, node: SimNode, down_ms: int) -> None:
        # A restart could erase the only copy of a forgotten vote while a frame with that vote is still in flight.
        if node.up and (node is self.restored or not self._is_recovering()):
            node.crash()
            self.kernel.after(down_ms, node.boot_if_down)

    def _crash(self) -> None:
        nodes = self.world.nodes
        count = self.rng.choice((1, 1, 2, len(nodes)))
        for node in self.rng.sample(nodes, min(count, len(nodes))):
            self._stop(node, self.rng.choice((1, 300, 3000)))

    def _disaster(self) -> None:
        self.world.lease_store.lose()
        for node in self.world.nodes:
            self._stop(node, self.rng.choice((100, 2000)))

    def _pause(self) -> None:
        node = self.rng.choice(self.world.nodes)
        node.paused_until = self.kernel.now + self.rng.choice((500, LEASE.duration_ms, 3 * LEASE.duration_ms))
        self.kernel.note(node.end, "pauses", f"until {node.paused_until}")

    def _clock_jump(self) -> None:
        node = self.rng.choice(self.world.nodes)
        leap = self.rng.choice((10, 700, 2 * LEASE.duration_ms, HOUR_MS))
        # A node whose clock jumps forward considers another node's lease expired too early, and takes it.
        self.world.lease_store.may_have_two_holders = True
        node.clock_start += leap
        self.kernel.note(node.end, "leaps", f"its clock is {leap} ms further")

    def _slow_disk(self) -> None:
        node = self.rng.choice(self.world.nodes)
        node.disk.slow_until = self.kernel.now + self.rng.choice((2000, 6000))
        self.kernel.note(node.end, "disk slow", f"until {node.disk.slow_until}")

    # Misjudgements

    def _some_nodes(self) -> list[SimNode]:
        return self.rng.sample(self.world.nodes, self.rng.randint(1, len(self.world.nodes)))

    def _misjudge(self, kind: str) -> None:
        for node in self._some_nodes():
            node.misjudgement, node.misjudges_until = kind, self.kernel.now + self.rng.choice((300, 1500, 5000))

    def _veto(self) -> None:
        self._misjudge("veto")

    def _late_verdict(self) -> None:
        self._misjudge("late-verdict")

    def _no_verdict(self) -> None:
        self._misjudge("no-verdict")

    def _wrong_rejection(self) -> None:
        self._misjudge("wrong-rejection")

    def _wrong_links(self) -> None:
        """Report links that have nothing to do with the network. Healing does not correct them."""
        names = [item.member_id for item in self._newest().members]
        for node in self._some_nodes():
            absent = [name for name in names if self.rng.random() < 0.5]
            round_trips_ms = {name: self.rng.choice((0, 50, 400)) for name in names}
            if node.up:
                self.kernel.note(node.end, "told", f"of the absence of {absent}, and round trips {round_trips_ms}")
                links = LinksObserved(absent=frozenset(absent), round_trips_ms=round_trips_ms)
                node.later(0, functools.partial(node.step, links))

    # Lost disks, within the assumptions of "Vote recovery" in docs/develop/consensus-protocol.md

    def _lost_disk(self) -> None:
        if (node := self._dispensable_node()) is not None:
            self._restore(node, records_kept=0)

    def _stale_disk(self) -> None:
        """Restore a copy that is older than a vote which all others hold. A newer one looks like a restart."""
        if (node := self._dispensable_node()) is None:
            return
        others = [other for other in self.world.nodes if other is not node]
        widely_heard = [
            index
            for index, record in enumerate(node.disk.records)
            if isinstance(record, PersistVote) and all(record.vote.signature in other.heard_votes for other in others)
        ]
        if widely_heard:
            newest_copy = widely_heard[-1]
            self._restore(node, records_kept=self.rng.choice((newest_copy, self.rng.randint(0, newest_copy))))

    def _dispensable_node(self) -> SimNode | None:
        """Choose a validator that is never the only one in which two quorums overlap, while all nodes are running."""
        nodes = self.world.nodes
        if self._is_recovering() or not all(node.up and node.paused_until <= self.kernel.now for node in nodes):
            return None
        node = self.rng.choice(nodes)
        for directory in (self.world.first_directory, *self.governed):
            weights = {item.member_id: item.weight for item in directory.members}
            if weights.get(node.name, 0) >= 2 * needed_weight(directory) - sum(weights.values()):
                return None
        # A world without earlier votes looks like a new one, in which a quorum is enough.
        founders = [other for other in nodes if other.name in self.world.scenario.members]
        return node if all(0 < other.vote_record().first_height <= other.chain.height for other in founders) else None

    def _restore(self, node: SimNode, *, records_kept: int) -> None:
        self.restored = node
        self.world.oracles.disk_lost(node)
        self._stop(node, self.rng.choice((1, 300, 3000)))
        del node.disk.records[records_kept:]
        self.world.net.flush()
        self.kernel.note(node.end, "disk lost", f"{records_kept} records are left")
        self.kernel.reach("returned with a stale disk" if records_kept else "returned with an empty disk")

    def _is_recovering(self) -> bool:
        node = self.restored
        return node is not None and not (node.up and node.engine.recovery_state is RecoveryState.DONE)

    # The lease

    def _lease_away(self) -> None:
        self.world.lease_store.away = not self.world.lease_store.away
        self.kernel.note("lease", "away" if self.world.lease_store.away else "back", "")

    def _lease_lost(self) -> None:
        self.world.lease_store.lose()

    def _lease_split(self) -> None:
        if self.rng.random() < 0.5:
            self.world.lease_store.join()
        else:
            self.world.lease_store.split({node.name: self.rng.randrange(2) for node in self.world.nodes})

    def _lease_edit(self) -> None:
        record = self.world.lease_store.record
        if record is not None:
            holder = self.rng.choice((record.holder, None, "stranger", self.rng.choice(self.world.nodes).name))
            term = max(record.term + self.rng.choice((-3, -1, 0, 1, 1000)), 0)
            self.world.lease_store.edit(holder=holder, term=term)

    def _hand_over(self) -> None:
        """Ask the lease holder to hand the lease over to another member."""
        for node in self.world.nodes:
            names = [item.member_id for item in self._newest().members if item.member_id != node.name]
            if names and node.up and node.keeper.is_held(node.now):
                node.hand_over(self.rng.choice(names))
                self.kernel.note(node.end, "told", f"to hand the lease over to {node.successor}")

    # Membership

    def _revoke(self) -> None:
        """Revoke a Byzantine validator's key, and send the revocation to one honest node."""
        directory = self._newest()
        keys = [key.key_id for item in directory.members if item.member_id in self.world.faulty for key in item.keys]
        recipients = [node for node in self.world.honest if node.up and node.chain.newest == directory]
        if keys and recipients:
            node = self.rng.choice(recipients)
            self.kernel.note(node.end, "told", f"of the revocation of {keys[0][:8]}")
            node.handle_revocation(statement(keys[0], "gov"))

    def _membership(self) -> None:
        """Sign a membership change as governance, and send it to some nodes."""
        directory = self._newest()
        changes = self._change(directory)
        if changes is None:
            return
        proposed = successor(directory, changes)
        self.governed.append(proposed)
        weights = " ".join(f"{item.member_id}x{item.weight}" for item in proposed.members)
        self.kernel.note("world", "governs", f"epoch {proposed.epoch}: {weights}")
        for node in self.world.honest:
            if node.up and node.chain.newest == directory and self.rng.random() < 0.7:
                node.handle_directory(proposed)

    def _newest(self) -> Directory:
        known = [node.chain.newest for node in self.world.honest if node.up]
        return max(known, key=lambda directory: directory.epoch, default=self.world.first_directory)

    def _change(self, directory: Directory) -> DirectoryChanges | None:
        """Draw a membership change, or return None if the drawn one is not possible.

        A change must leave an honest member, and no more Byzantine weight than the fault model tolerates.
        """
        names = [item.member_id for item in directory.members]
        absent = [node.name for node in self.world.honest if node.name not in names]
        name = self.rng.choice(names)
        kind = self.rng.choice(("add", "remove", "weigh", "rekey"))
        if kind == "add" and absent:
            members = with_member(directory, member(self.rng.choice(absent), weight=self.rng.choice((1, 1, 2))))
        elif kind == "remove":
            members = without_member(directory, name)
        elif kind == "weigh":
            old = next(item for item in directory.members if item.member_id == name)
            keys = [key_of(name, key.generation) for key in old.keys]
            members = with_member(directory, member(name, weight=self.rng.choice((1, 2, 3)), keys=keys))
        elif kind == "rekey" and name not in self.world.faulty:
            old = next(item for item in directory.members if item.member_id == name)
            generation = old.keys[-1].generation + 1
            if generation > GENERATIONS:
                return None
            entry = member(name, weight=old.weight, keys=[key_of(name, g) for g in range(1, generation + 1)])
            members = with_member(directory, entry)
        else:
            return None
        total = sum(item.weight for item in members)
        faulty = sum(item.weight for item in members if item.member_id in self.world.faulty)
        spare = 0 if directory.fault_model == CRASH else (total - 1) // 3
        if not total or faulty > spare or faulty == total:
            return None
        return DirectoryChanges(members=members)
