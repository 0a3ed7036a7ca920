"""Bugs on purpose, in what only whole nodes run: roles, recovery, stores; each must be found by the oracles."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import pytest

from agentworld_client.util import clock
from agentworld_control import membership
from agentworld_core.alerts.commands import check_command
from agentworld_core.alerts.redelivery import RedeliveryPolicy
from agentworld_core.codec import encode_value
from agentworld_core.consensus.events import LockedValue
from agentworld_core.errors import NotFound
from agentworld_core.ledger import block as core_block
from agentworld_core.ledger.chain import ScheduledDirectory
from agentworld_core.membership.cosigning import Cosigner
from agentworld_core.membership.directory import directory_hash
from agentworld_core.membership.parties import voting_config
from agentworld_core.messages import ActionEnvelope, BlockBundle, Directory, Equivocation, Receipt, Revocation, Vote
from agentworld_core.ordering.lease import Writer, WriterTransfer
from agentworld_core.ordering.mempool import PendingAction
from agentworld_core.world.state import NonceWindow
from agentworld_node.action_verifier import ActionVerifier, Checked
from agentworld_node.alerts import queue as alert_queue
from agentworld_node.alerts import service as node_alerts
from agentworld_node.alerts.queue import AlertQueue
from agentworld_node.consensus import executor
from agentworld_node.consensus.executor import Executor
from agentworld_node.consensus.validator import ValidatorRole
from agentworld_node.gateway.gateway import GatewayRole
from agentworld_node.gateway.mempool_file import MempoolFile
from agentworld_node.gateway.waiters import CommitWaiters
from agentworld_node.lease.handover import Handover
from agentworld_node.ledger import ledger as node_ledger
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.membership.draft_exchange import DraftExchange
from agentworld_node.membership.revocation_sync import RevocationComparer
from agentworld_node.membership.service import MembershipRole, SharedRevocations
from agentworld_node.storage.votes_file import SignedMessage, VotesFile
from agentworld_node.sync import peer_discovery
from agentworld_node.sync.block_sync import Synchronizer
from agentworld_node.sync.evidence import SharedEvidence
from agentworld_node.sync.signed_set import SignedSet, SignedSetExchange
from tests.simulation.command import Outcome, PlantedBug, Simulator
from tests.simulation.nodes import modules
from tests.simulation.nodes.faults import FAULTS
from tests.simulation.nodes.oracles import ORACLES
from tests.simulation.nodes.runner import run_seed
from tests.simulation.nodes.scenario import Scenario, shared
from tests.unit.core.world.modules.governed import FakeSandbox
from tests.unit.node.storage.faults import CrashDisk

Adjust = Callable[[Scenario], Scenario]


def with_faults(*kinds: str, **changes: Any) -> Adjust:
    """Worlds in which only these faults happen, often, and what else is changed."""

    def adjust(drawn: Scenario) -> Scenario:
        return dataclasses.replace(drawn, faults=dict.fromkeys(kinds, 1.0), every_seconds=(0.2, 1.5), **changes)

    return adjust


CRASHES = with_faults("kill", "power-cut", "power-cut-within")
RESTARTS = with_faults("kill", "power-cut", "pause", "one-way", wishes={})
STOPS = with_faults("stop", "split", trusting_clients=3)
CUTS = with_faults("split", "one-way", trusting_clients=3)
LIES = with_faults("pause", liars=1)
SPOILED_BLOCKS = with_faults("wipe", "kill", "split", liars=1)
REVOCATIONS = with_faults("kill", wishes={"rotate": 1.0, "revoke": 2.0})
FORKS = with_faults("kill", wishes={"fork": 1.0})
MODULES = with_faults("kill", "power-cut", modules=True)
CLOCKS = with_faults("wall-clock")
REPLAYS = with_faults("kill", wishes={}, clients=1, trusting_clients=0)
TRANSFERS = with_faults("pause", wishes={"transfer": 1.0})


@dataclass(frozen=True)
class Bug(PlantedBug):
    """A bug: what is broken, the invariants that it breaks, and the faults that it needs to do harm."""

    patch: Callable[[pytest.MonkeyPatch], None] = lambda _: None
    where: Adjust = CRASHES


# Stores and recovery


def sync_nothing(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(CrashDisk, "synchronous", "NORMAL")


def skip_vote_recovery(patch: pytest.MonkeyPatch) -> None:
    """Keep validators from asking their peers for their votes, which would hide a bug in the vote record."""
    patch.setattr(VotesFile, "record", lambda _self: None)


def send_unstored_votes(patch: pytest.MonkeyPatch) -> None:
    async def store_vote(_self: Ledger, _vote: Vote, _lock: LockedValue | None) -> None: ...

    patch.setattr(Ledger, "store_vote", store_vote)
    skip_vote_recovery(patch)


def recover_no_votes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(VotesFile, "above", lambda _self, _height: [])
    skip_vote_recovery(patch)


def forget_votes_in_use(patch: pytest.MonkeyPatch) -> None:
    """Removes everything, whatever is decided, whenever a vote is stored."""
    put = VotesFile.put

    def forgetting(self: VotesFile, *signed: SignedMessage) -> None:
        put(self, *signed)
        with self._transaction() as connection:
            connection.execute("DELETE FROM signed")

    patch.setattr(VotesFile, "put", forgetting)
    skip_vote_recovery(patch)


def store_no_revocations(patch: pytest.MonkeyPatch) -> None:
    async def store(_self: Ledger, _statement: Revocation) -> None: ...

    patch.setattr(Ledger, "store_revocation", store)


def store_no_evidence(patch: pytest.MonkeyPatch) -> None:
    async def store(_self: Ledger, _evidence: Equivocation) -> None: ...

    patch.setattr(Ledger, "store_evidence", store)


# Execution


def lose_the_nonces(patch: pytest.MonkeyPatch) -> None:
    """Keep a nonce record that forgets every nonce.

    Without any record, the gateway would look each action up in its index, which would hide the bug.
    """
    patch.setattr(NonceWindow, "usable", lambda *_: True)
    patch.setattr(NonceWindow, "use", lambda *_, **_rules: NonceWindow(low=1))


def take_late_actions(patch: pytest.MonkeyPatch) -> None:
    """Executes what comes after later actions of its agent."""
    use = NonceWindow.use
    patch.setattr(NonceWindow, "use", lambda window, nonce, **_rules: use(window, nonce))


def remember_between_calls(patch: pytest.MonkeyPatch) -> None:
    """A module counts the calls of its process, whatever its state says."""
    make = modules.sandbox

    def remembering() -> FakeSandbox:
        made, calls = make(), itertools.count()
        for artifact in made.programs:
            made.programs[artifact] = lambda _given: {"new_state": encode_value(next(calls))}
        return made

    patch.setattr(modules, "sandbox", remembering)


# Roles


def tell_before_applying(patch: pytest.MonkeyPatch) -> None:
    """Says of what waits that it is committed."""
    known = GatewayRole._lookup

    def boasting(self: GatewayRole, action_id: str) -> Receipt | PendingAction | None:
        found = known(self, action_id)
        if not isinstance(found, PendingAction):
            return found
        height, none = self.ledger.height + 1, {"position": 0, "code": "", "message": "", "first_event_id": 0}
        return Receipt(action_id=action_id, height=height, ok=True, event_count=0, **none)

    patch.setattr(GatewayRole, "_lookup", boasting)

    async def wait(_self: CommitWaiters, _action_ids: Sequence[str], *, seconds: float) -> None:
        """Takes all for settled."""

    patch.setattr(CommitWaiters, "wait", wait)


def forget_the_pool(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(MempoolFile, "write", lambda _self, _kept: None)


def deny_waiting_actions(patch: pytest.MonkeyPatch) -> None:
    async def receipt(self: GatewayRole, action_id: str) -> Receipt:
        if (found := self.ledger.receipt(action_id)) is None:
            raise NotFound("this node does not know the action")
        return found

    patch.setattr(GatewayRole, "receipt", receipt)


def never_repeat_actions(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(GatewayRole, "_select_for_repeat", lambda _self, _now: [])


def take_actions_unchecked(patch: pytest.MonkeyPatch) -> None:
    async def check(_self: ActionVerifier, actions: Sequence[ActionEnvelope], *_: Any, **__: Any) -> Checked:
        return [(action, None) for action in actions]

    patch.setattr(ActionVerifier, "check", check)


def take_blocks_unchecked(patch: pytest.MonkeyPatch) -> None:
    """Believes whoever serves blocks that there was a quorum for them."""

    def replay(chain: Any, bundle: BlockBundle, *, verified: Any = None) -> core_block.Execution:
        from agentworld_core.ledger.validate import check_block

        return check_block(chain, bundle.block, bundle.batch, verified=verified)

    patch.setattr(node_ledger, "replay_bundle", replay)


def ask_nobody(patch: pytest.MonkeyPatch) -> None:
    """Fetches blocks only from who said so lately."""
    patch.setattr(Synchronizer, "record_decided", lambda _self, _height: None)
    patch.setattr(Synchronizer, "record_claim", lambda _self, _peer, _height: None)


def believe_the_dht(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(peer_discovery, "proven_height", lambda head, _directory: head.height)


def keep_evidence(patch: pytest.MonkeyPatch) -> None:
    """Neither takes proofs from gossip nor serves them."""
    keep_to_itself(patch, SharedEvidence)


def keep_revocations(patch: pytest.MonkeyPatch) -> None:
    """Neither takes revocations from gossip nor serves them."""
    keep_to_itself(patch, SharedRevocations)


def keep_to_itself(patch: pytest.MonkeyPatch, kind: type[SignedSet[Any]]) -> None:
    """Leaves one kind of signed items out of gossip and answers."""
    heard, serve = SignedSetExchange._on_gossip, SignedSetExchange._serve

    def on_gossip(self: SignedSetExchange[Any], peer_id: str, payload: bytes) -> None:
        if not isinstance(self._items, kind):
            heard(self, peer_id, payload)

    async def say_it_is_the_same(self: SignedSetExchange[Any], peer_id: str, question: bytes) -> bytes:
        return b"" if isinstance(self._items, kind) else await serve(self, peer_id, question)

    patch.setattr(SignedSetExchange, "_on_gossip", on_gossip)
    patch.setattr(SignedSetExchange, "_serve", say_it_is_the_same)


def vote_unasked(patch: pytest.MonkeyPatch) -> None:
    """Never compares revocations, and says nothing of them."""
    patch.setattr(RevocationComparer, "start", lambda self, _tasks: self.revocations_synced.set())


def adopt_unannounced(patch: pytest.MonkeyPatch) -> None:
    """Puts a directory in force as soon as governance hands it in."""
    submit = MembershipRole.submit_directory

    async def adopt(self: MembershipRole, proposed: Directory) -> dict[str, Any]:
        answer = await submit(self, proposed)
        chain = self.ledger.chain
        if answer["status"] == "waiting":
            scheduled = ScheduledDirectory(proposed, directory_hash(proposed), chain.next_height + 1)
            self.ledger.chain = dataclasses.replace(chain, directories=(*chain.directories, scheduled))
        return answer

    patch.setattr(MembershipRole, "submit_directory", adopt)


def promise_transfers(patch: pytest.MonkeyPatch) -> None:
    """Says that the target writes before the store of the lease says so."""

    async def hand_over(_self: Handover, wish: WriterTransfer, _lease: Any) -> Writer:
        return Writer(wish.target_id, wish.term + 1)

    patch.setattr(Handover, "_hand_over", hand_over)


def write_without_lease(patch: pytest.MonkeyPatch) -> None:
    """Proposes in whatever term it has heard of, whoever holds the lease."""
    patch.setattr(Handover, "may_write", lambda _self: True)
    observed = ValidatorRole.lease_observed

    def mine(self: ValidatorRole, term: int, _holder: str | None) -> None:
        observed(self, term, self.keyring.node_id)

    patch.setattr(ValidatorRole, "lease_observed", mine)


def trust_the_clock_alone(patch: pytest.MonkeyPatch) -> None:
    """Takes no block that is ahead of its own clock, though its parent was."""
    patch.setattr(
        Executor,
        "_is_too_far_ahead",
        lambda _self, block: block.timestamp_ms > clock.unix_ms() + executor.MAX_CLOCK_AHEAD_MS,
    )


# Alerts


def keep_alerts_in_memory(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(AlertQueue, "open", lambda _path: AlertQueue.in_memory())


def replay_by_attempts_alone(patch: pytest.MonkeyPatch) -> None:
    """Replays what ran out of attempts as long as there is any."""

    def choose(policy: RedeliveryPolicy, *letters: Sequence[Any], **_turn: bool) -> tuple[list[Any], bool]:
        return list(itertools.chain(*letters))[: policy.max_per_run], False

    patch.setattr(alert_queue, "choose_letters", choose)


def obey_any_coordinator(patch: pytest.MonkeyPatch) -> None:
    """Obeys whoever has had the lease."""

    def check(*arguments: Any, highest_term: int, **options: Any) -> None:
        check_command(*arguments, highest_term=0, **options)

    patch.setattr(node_alerts, "check_command", check)


# Homes of a shared world


def run_all_members(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(membership, "remote_member_ids", lambda *_given: [])


def co_sign_anything(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Cosigner, "_changes_only", lambda *_given: True)


def co_sign_any_keys(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        Cosigner, "_changes_only", lambda self, _party, proposed: voting_config(proposed) == voting_config(self.current)
    )


def hear_no_drafts(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(DraftExchange, "_on_gossip", lambda *_given: False)


BUGS = (
    Bug("tells before it has synced", ("DURABLE", "SIGN"), sync_nothing),
    Bug("sends votes that are not stored", ("SIGN",), send_unstored_votes, RESTARTS),
    Bug("has a home that co-signs anything", ("PEOPLE",), co_sign_anything, shared),
    Bug("recovers no votes", ("SIGN",), recover_no_votes, RESTARTS),
    Bug("forgets votes that it still needs", ("SIGN",), forget_votes_in_use, RESTARTS),
    Bug("stores no revocations", ("DURABLE", "REVOKED"), store_no_revocations, REVOCATIONS),
    Bug("stores no evidence", ("DURABLE",), store_no_evidence, LIES),
    Bug("loses the nonces", ("ONCE", "ACKNOWLEDGED"), lose_the_nonces, CUTS),
    Bug("executes late actions", ("OVERTAKEN",), take_late_actions, CUTS),
    Bug("runs modules that remember", ("LIVE", "ENDED", "REPLAY", "START"), remember_between_calls, MODULES),
    Bug("says that what waits is committed", ("ACKNOWLEDGED", "ORDER"), tell_before_applying),
    Bug("forgets its pool in a clean stop", ("KNOWN", "PROMISED"), forget_the_pool, STOPS),
    Bug("reports waiting actions as unknown", ("KNOWN",), deny_waiting_actions, CUTS),
    Bug("never repeats actions", ("PROMISED",), never_repeat_actions, CUTS),
    Bug("takes in actions unchecked", ("FORGED",), take_actions_unchecked),
    Bug("takes blocks without a quorum", ("CERTIFICATE", "AGREEMENT"), take_blocks_unchecked, SPOILED_BLOCKS),
    Bug("asks nobody for blocks", ("LIVE",), ask_nobody, CUTS),
    Bug("believes heads on the DHT", ("MISLED",), believe_the_dht, LIES),
    Bug("keeps proofs to itself", ("SPREAD",), keep_evidence, LIES),
    Bug("keeps revocations to itself", ("SPREAD",), keep_revocations, REVOCATIONS),
    Bug("does not compare revocations", ("TOLD", "SPREAD"), vote_unasked, REVOCATIONS),
    Bug("adopts directories by itself", ("EPOCHS", "AGREEMENT"), adopt_unannounced, FORKS),
    Bug("promises transfers", ("TRANSFER",), promise_transfers, TRANSFERS),
    Bug("checks times by its clock alone", ("LIVE",), trust_the_clock_alone, CLOCKS),
    Bug("keeps alerts in memory", ("CONSERVED",), keep_alerts_in_memory),
    Bug("replays by attempts alone", ("FAIR",), replay_by_attempts_alone, REPLAYS),
    Bug("obeys any coordinator", ("COORDINATOR",), obey_any_coordinator, REPLAYS),
    Bug("writes without the lease", ("HOLDER",), write_without_lease),
    Bug("has a home that takes all members for its own", ("ROTATED", "PEOPLE"), run_all_members, shared),
    Bug("has a home that co-signs keys of any member", ("SEAT",), co_sign_any_keys, shared),
    Bug("hears no drafts", ("ROTATED",), hear_no_drafts, shared),
)


def simulate(seed: int, bug: Bug | None = None, *, trace: int | None = None) -> Outcome:
    """Runs a seed for the command, with the bug planted if there is one; what is broken is mended afterwards."""
    if bug is None:
        return run_seed(seed, full=trace is not None)
    with pytest.MonkeyPatch.context() as patch:
        bug.patch(patch)
        return run_seed(seed, bug.where, full=trace is not None)


SIMULATOR = Simulator(
    "simulate-nodes",
    simulate,
    BUGS,
    budget=60,
    about={"faults": {name: str(fault.__doc__) for name, fault in FAULTS.items()}, "oracles": ORACLES},
)
