"""The promises that both control planes make, checked after every reconcile."""

from __future__ import annotations

import itertools
import re
from collections import Counter
from collections.abc import Collection, Iterator

from agentworld_core.access import Role
from agentworld_core.membership.directory import is_quorum, trusted_key_ids
from agentworld_core.messages import Directory
from tests.simulation.control.plane import SimulatedPlane
from tests.simulation.control.user import NAME, WORLD, User
from tests.simulation.kernel import Violation

ORACLES = {
    "KEYS": "the active directory and every pending one keep a quorum, and governance, whose keys still exist",
    "REPLACED": "nothing that was revoked or replaced is trusted again, unless the user supplies it again",
    "KEPT": "what a user has set survives the deletion of a generated resource, an adoption and a restore",
    "STORED": "a patch that a status acknowledges is stored outside its resource",
    "PRUNED": "a pruned manifest is no longer active, and the next apply has no conflict with the operator",
    "REPAIRS": "a lost pod returns unless the World is paused, and a hibernation or revocation passes a bad edit",
    "COLUMNS": "no printed column shows a count that nobody has checked",
    "STATUS": "a status that claims the current generation is true of it, and so is an event",
    "KNOWN": "a known problem stays in the status until something shows that it has ended",
    "RESTORED": "a restore starts every member with its identity, whatever the number of replicas",
    "CLOSED": "a World that is done admits no client without a token and no unlisted peer, unless it was opened",
    "CONVERGES": "when the edits stop, the World converges, or names a remedy after which it does",
    "TIDY": "no object leaks, and a quiet World causes no write and no event",
    "ERROR": "no reconcile raises an unexpected exception",
}


def require(is_true: object, oracle: str, message: str) -> None:
    if not is_true:
        raise Violation(oracle, message)


class Oracles:
    """Compares the statuses and the membership directories with what the user has asked for."""

    def __init__(self, plane: SimulatedPlane, user: User):
        self.plane, self.user = plane, user
        self.reached: Counter[str] = Counter()
        self.replaced: set[str] = set()
        """The keys and identities that a directory has dropped in favor of others."""
        self.accepted_revocations: set[str] = set()
        self._checked_epoch = 1

    def check(self) -> None:
        """Check the state right after a reconcile, before the nodes have moved on."""
        if self.plane.chain:
            self._check_keys_exist()
            self._check_new_directories()
            self._check_revocations()
            self._check_readiness()
            self._check_drafts()
            if self.claims_to_be_done():
                self._check_members()
                self._check_governance()
                self._check_closed()

    def check_at_rest(self) -> None:
        """Check the World after it has converged."""
        require(self.claims_to_be_done(), "CONVERGES", "the World is not done, but no status says why")
        trusted = trusted_key_ids(self.plane.chain[-1]) & self.accepted_revocations
        require(not trusted, "REPLACED", f"the directory still trusts the revoked keys {sorted(trusted)}")

    def claims_to_be_done(self) -> bool:
        is_ready = self.plane.condition(WORLD, "Ready").get("status") == "True"
        return is_ready and self.plane.is_done() and not self.user.spec.get("paused")

    def _check_keys_exist(self) -> None:
        drafts = [draft.document for draft in self.plane.drafts() if isinstance(draft.document, Directory)]
        pending = [*self.plane.successors(), *drafts]
        self.reached.update(["directory pending"] if pending else [])
        existing = self.plane.private_key_ids()
        for directory in (self.plane.chain[-1], *pending):
            with_key = [
                item.member_id for item in directory.members if any(key.key_id in existing for key in item.keys)
            ]
            where = f"epoch {directory.epoch} ({directory.reason})"
            require(is_quorum(directory, with_key), "KEYS", f"of the members of {where}, only {with_key} have a key")
            governing = [key for key in directory.governance if key.key_id in existing | self.user.signers.keys()]
            require(len(governing) >= directory.governance_threshold, "KEYS", f"{where} has lost its governance")

    def _check_new_directories(self) -> None:
        # A user may name a former holder of a governance key again. A leaked key is revoked, which is permanent.
        supplied = set(self.user.signers)
        for before, after in itertools.pairwise(self.plane.chain[self._checked_epoch - 1 :]):
            old, new = set(_credentials(before)), set(_credentials(after))
            again = {item for _, item in new - old if item in self.replaced - supplied}
            require(not again, "REPLACED", f"epoch {after.epoch} ({after.reason}) trusts {sorted(again)} again")
            holders = {holder for holder, _ in new}
            self.replaced |= {item for holder, item in old - new if holder in holders}
        self._checked_epoch = len(self.plane.chain)

    def _check_revocations(self) -> None:
        for key in self.plane.resources("MembershipKey").values():
            if self.plane.has_seen(key):
                self.accepted_revocations |= {entry["keyId"] for entry in key["spec"].get("revoked", [])}
        if self.plane.condition(WORLD, "RevocationsConverged").get("status") != "True":
            return
        trusted = trusted_key_ids(self.plane.chain[-1]) & self.accepted_revocations
        revoked = {key_id for key_ids in self.plane.revoked_by_node().values() for key_id in key_ids}
        require(
            trusted <= revoked, "REPLACED", f"RevocationsConverged is True, but no node rejects {trusted - revoked}"
        )

    def _check_readiness(self) -> None:
        if self.plane.condition(WORLD, "Ready").get("status") == "True":
            require(self.plane.could_commit_when_polled, "STATUS", "the World is Ready, but cannot commit a block")

    def _check_drafts(self) -> None:
        """Check that the status asks for no signature on a change of members that the resources do not have."""
        asking = self.plane.condition(WORLD, "DirectoryConverged").get("reason") == "SignaturesMissing"
        if not asking or not all(map(self.plane.has_seen, self.plane.resources("Validator").values())):
            return
        if re.search(
            r"stays active for [^:]*validators\.replicas", self.plane.condition(WORLD, "Degraded").get("message", "")
        ):
            return  # the number of replicas in the World is refused, and the former one is active
        # A quota may refuse the Validator of a replica that the World asks for.
        replicas = {f"{NAME}-{number}" for number in range(self.user.spec["validators"]["replicas"])}
        wanted = self.wanted_weights().keys() | (replicas - self.plane.resources("Validator").keys())
        active = self.plane.chain[-1]
        before = {member.member_id for member in active.members}
        for draft in self.plane.drafts():
            if isinstance(draft.document, Directory) and draft.document.epoch > active.epoch and draft.lacks():
                after = {member.member_id for member in draft.document.members}
                unwanted = (after - before - wanted) | ((before - after) & wanted)
                require(not unwanted, "STATUS", f"the status asks to sign {draft.title}, against {sorted(unwanted)}")

    def wanted_weights(self) -> dict[str, int]:
        """Return the weight of each validator that the resources ask for as a member."""
        replicas = [f"{NAME}-{number}" for number in range(self.user.spec["validators"]["replicas"])]
        return {
            name: item["spec"].get("weight", 1)
            for name, item in self.plane.resources("Validator").items()
            if name in replicas or not is_generated(item)
            if "validator" in item["spec"].get("roles", ["validator"]) and not item["spec"].get("drain")
        }

    def wanted_fault_model(self) -> str:
        return self.user.spec.get("consensus", {}).get("faultModel", "Byzantine")

    def _check_members(self) -> None:
        directory, wanted = self.plane.chain[-1], self.wanted_weights()
        weights = {member.member_id: member.weight for member in directory.members}
        require(weights == wanted, "STATUS", f"the World is done with the members {weights} in place of {wanted}")
        fault_model = self.wanted_fault_model()
        require(directory.fault_model == fault_model, "STATUS", f"the World is done with {directory.fault_model}")
        require(not self.plane.successors(), "STATUS", "the World is done, but the nodes hold another directory")

    def _check_closed(self) -> None:
        """Compare the nodes' policies with the manifest as the user wrote it, without the defaults of the parser."""
        network = self.user.spec.get("network", {})
        anonymous = Role(self.user.spec.get("gateway", {}).get("access", {}).get("anonymous", "None"))
        for name, policy in self.plane.policy_by_node().items():
            require(policy is not None and policy.clients is not None, "CLOSED", f"{name} admits every client")
            role = policy.clients.anonymous
            require(Role(role) == anonymous, "CLOSED", f"{name} gives clients without a token the role {role}")
            if network.get("peers") != "Anyone":
                require(policy.peers == "Members", "CLOSED", f"{name} admits every peer")
                unlisted = missing_from(policy.allowed_peers, network.get("allowedPeers", ()))
                require(not unlisted, "CLOSED", f"{name} admits the unlisted peers {unlisted}")

    def _check_governance(self) -> None:
        directory, governance = self.plane.chain[-1], self.user.spec.get("governance", {})
        names = governance.get("keys", [f"{NAME}-governance"])
        actual, wanted = (len(directory.governance), directory.governance_threshold), governance.get("threshold", 1)
        require(actual == (len(names), wanted), "STATUS", f"the World is done with (keys, threshold) = {actual}")
        keys = self.plane.resources("MembershipKey")
        for name in names:
            if self.plane.has_seen(keys.get(name)):
                listed = [row["keyId"] for row in keys[name]["status"].get("keys", [])]
                is_trusted = any(key.key_id in listed for key in directory.governance)
                require(is_trusted, "STATUS", f"the World is done, but {name} does not govern")


def is_generated(resource: dict) -> bool:
    return resource["metadata"].get("labels", {}).get("agentworld.dev/implied") == "true"


def _credentials(directory: Directory) -> Iterator[tuple[str, str]]:
    """Yield each key and network identity of a directory, with its holder."""
    yield from (("governance", key.key_id) for key in directory.governance)
    for member in directory.members:
        yield from ((member.member_id, item) for item in (member.peer_id, *(key.key_id for key in member.keys)))


def missing_from(wanted: Collection[str], present: Collection[str]) -> list[str]:
    return sorted(set(wanted) - set(present))
