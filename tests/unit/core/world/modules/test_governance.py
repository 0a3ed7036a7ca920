"""Governance of a running world: artifact uploads, the life cycle of proposals, and authorization."""

import dataclasses
from typing import Any

import pytest

from agentworld_core.hashing import content_id
from agentworld_core.world.kernel import replay_events, step
from agentworld_core.world.modules import apply as artifacts
from agentworld_core.world.modules import governance
from agentworld_core.world.modules.apply import MAX_PIECE_BYTES, read_artifact, split_artifact
from agentworld_core.world.modules.governance import Governance
from agentworld_core.world.modules.sandbox import SandboxMissing
from agentworld_core.world.modules.state_records import (
    ActiveRecord,
    ArtifactRecord,
    ArtifactTotal,
    ProposalRecord,
    RegistryRecord,
    read_manifest,
)
from agentworld_core.world.state import MAX_PROTOCOL_VERSION, StateDraft
from tests.unit.core.world.agents import signer
from tests.unit.core.world.modules.governed import APPROVER, AUTHOR, LIMITS, GovernedWorld, kinds, manifest, payload_of

PATCH = {"patch": [{"set": {"path": ["rules", "gravity"], "value": 10}}]}


def nothing(_given):
    return {}


def a_world(module: str = "") -> tuple[GovernedWorld, str]:
    """Return a world and an uploaded artifact. If ``module`` is given, the artifact is active under that id."""
    world = GovernedWorld()
    artifact = world.sandbox.add(b"code", nothing)
    assert world.put(b"code") == ["ok"]
    if module:
        world.decide(
            {"register": [manifest(module, artifact)], "activate": [{"module_id": module, "version": "1.0.0"}]}
        )
    return world, artifact


def active(world, module_id):
    record = ActiveRecord.read(world.tree, module_id)
    return None if record is None else record.version


def test_an_artifact_is_uploaded_in_pieces_and_is_readable_only_when_complete():
    world = GovernedWorld()
    code = bytes(range(256)) * 400
    pieces: list[dict[str, Any]] = split_artifact(code)
    assert [len(piece["data"]) for piece in pieces] == [
        MAX_PIECE_BYTES,
        MAX_PIECE_BYTES,
        len(code) - 2 * MAX_PIECE_BYTES,
    ]
    for piece in pieces:
        assert read_artifact(StateDraft(world.tree), content_id(code)) is None
        assert world.do(AUTHOR, "artifact.put", piece).ok
    assert read_artifact(StateDraft(world.tree), content_id(code)) == code
    assert ArtifactTotal.read(world.tree) == ArtifactTotal(len(code))
    assert world.do(AUTHOR, "artifact.put", pieces[0]).code == "already_exists"
    assert replay_events(world.first, world.events) == world.tree
    assert world.do(AUTHOR, "artifact.remove", {"artifact": content_id(code)}).ok
    assert ArtifactTotal.read(world.tree) == ArtifactTotal(0)
    assert list(world.tree.items(b"artifact/")) == []
    assert replay_events(world.first, world.events) == world.tree


@pytest.mark.parametrize("pieces", [1, 3])
def test_pieces_that_do_not_hash_to_the_artifact_are_discarded(pieces):
    world = GovernedWorld()
    wrong = "0" * 64
    puts = [{"artifact": wrong, "index": n, "count": pieces, "data": b"x"} for n in range(pieces)]
    codes = world.codes(*[world.signed(AUTHOR, "artifact.put", put) for put in puts])
    assert codes == ["ok"] * (pieces - 1) + ["hash_mismatch"]
    assert list(world.tree.items(b"artifact/")) == []
    assert replay_events(world.first, world.events) == world.tree


def test_pieces_out_of_order_or_beyond_the_limits_are_refused(monkeypatch):
    world = GovernedWorld()
    good = {"artifact": "ab" * 32, "index": 0, "count": 2, "data": b"x"}

    def put(**fields):
        return world.do(AUTHOR, "artifact.put", {**good, **fields}).code

    assert put(index=1) == put(index=2) == put(count=0) == put(data=b"") == put(artifact="b3") == "invalid_field"
    assert put(data=bytes(MAX_PIECE_BYTES + 1)) == "too_large"
    assert put() == ""
    assert put() == "already_exists"
    assert put(index=1, count=3) == "invalid_field"
    monkeypatch.setattr(artifacts, "MAX_ARTIFACT_BYTES", 1)
    assert put(index=1) == "too_large"
    monkeypatch.undo()
    monkeypatch.setattr(artifacts, "MAX_TOTAL_BYTES", 1)
    assert put(index=1) == "too_large"


def test_the_artifact_of_a_registered_module_cannot_be_removed():
    world, artifact = a_world("gate")
    assert world.do(AUTHOR, "artifact.remove", {"artifact": artifact}).code == "invalid_state"
    assert ArtifactRecord.read(world.tree, artifact) == ArtifactRecord(1, 1, 4, 1)
    assert world.do(AUTHOR, "artifact.remove", {"artifact": "0" * 64}).code == "not_found"


def upgrade_to(world, version, module="gate"):
    """Activate a version of a module with its own code, and return its artifact."""
    return world.install(module, nothing, version=f"{version}.0.0")


def has_code(world, artifacts_):
    return [read_artifact(StateDraft(world.tree), artifact) is not None for artifact in artifacts_]


def test_the_longest_unused_artifacts_are_evicted_when_the_code_storage_is_full(monkeypatch):
    world = GovernedWorld(rules=1)
    monkeypatch.setattr(artifacts, "MAX_TOTAL_BYTES", 4 * len(b"gate 1.0.0"))
    old = upgrade_to(world, 0, "lake")
    gates = [upgrade_to(world, version) for version in range(1, 8)]
    assert has_code(world, [old, *gates]) == [True, *[False] * 4, *[True] * 3]
    assert RegistryRecord.read(world.tree, "gate", "1.0.0") is not None
    world.decide({"rollback": [{"module_id": "gate", "reason": "7 is worse"}]})
    assert active(world, "gate") == "6.0.0"
    upgrade_to(world, 8)
    assert has_code(world, gates) == [*[False] * 5, True, True]
    assert world.put(b"too much for what the modules in force leave") == ["too_large"]
    assert replay_events(world.first, world.events) == world.tree


def test_a_version_with_evicted_code_can_be_activated_after_a_new_upload(monkeypatch):
    world = GovernedWorld(rules=1)
    monkeypatch.setattr(artifacts, "MAX_TOTAL_BYTES", 3 * len(b"gate 1.0.0"))
    upgrade_to(world, 1, "lake")
    world.decide({"deactivate": [{"module_id": "lake", "reason": "winter"}]})
    for version in (1, 2, 3, 4):
        upgrade_to(world, version)
    for changes in (
        {"activate": [{"module_id": "gate", "version": "1.0.0"}]},
        {"rollback": [{"module_id": "lake", "reason": "spring"}]},
    ):
        number = world.propose(changes)
        assert world.do(AUTHOR, "proposal.shadow", {"proposal": number}).code == "shadow_failed"
        assert [error["code"] for error in world.report(number)["errors"]] == ["ARTIFACT_MISSING"]
    assert world.put(b"gate 1.0.0") == ["ok"]
    world.decide({"activate": [{"module_id": "gate", "version": "1.0.0"}]})
    assert active(world, "gate") == "1.0.0"
    assert replay_events(world.first, world.events) == world.tree


def test_an_approved_proposal_with_evicted_code_can_be_applied_after_a_new_upload(monkeypatch):
    world = GovernedWorld(rules=1)
    artifact = world.sandbox.add(b"code", nothing)
    monkeypatch.setattr(artifacts, "MAX_TOTAL_BYTES", len(b"code"))
    assert world.put(b"code") == ["ok"]
    step = {"proposal": world.approved({"register": [manifest("gate", artifact)]})}
    assert world.put(b"tide") == ["ok"]
    refused = world.do(AUTHOR, "proposal.apply", step)
    assert (refused.code, "artifact" in refused.message) == ("shadow_failed", True)
    assert world.put(b"code") == ["ok"]
    assert world.do(AUTHOR, "proposal.apply", step).ok


def test_unused_artifacts_are_limited_in_number_and_an_upload_never_evicts_itself(monkeypatch):
    world = GovernedWorld(rules=1)
    monkeypatch.setattr(artifacts, "MAX_UNUSED_ARTIFACTS", 3)
    for number in range(5):
        assert world.put(b"%d" % number) == ["ok"]
    assert has_code(world, [content_id(b"%d" % number) for number in range(5)]) == [False, False, True, True, True]
    monkeypatch.setattr(artifacts, "MAX_TOTAL_BYTES", MAX_PIECE_BYTES + 1)
    assert world.put(bytes(MAX_PIECE_BYTES + 1)) == ["ok", "ok"]
    assert world.put(bytes(MAX_PIECE_BYTES + 2)) == ["ok", "too_large"]
    assert ArtifactTotal.read(world.tree) == ArtifactTotal(MAX_PIECE_BYTES)
    assert replay_events(world.first, world.events) == world.tree


def test_version_0_never_evicts_registered_code(monkeypatch):
    world = GovernedWorld()
    monkeypatch.setattr(artifacts, "MAX_TOTAL_BYTES", 3 * len(b"gate 1.0.0"))
    gates = [upgrade_to(world, version) for version in (1, 2, 3)]
    assert world.put(b"gate 4.0.0") == ["too_large"]
    assert has_code(world, gates) == [True] * 3


def test_applying_a_proposal_registers_and_activates_a_module_with_events_in_order():
    world, artifact = a_world()
    document = manifest("gate", artifact)
    changes = {"register": [document], "activate": [{"module_id": "gate", "version": "1.0.0"}]}
    number = world.propose(changes)
    assert world.do(AUTHOR, "proposal.shadow", {"proposal": number}).ok
    assert world.report(number)["changes"] == ["registers gate@1.0.0", "activates gate@1.0.0"]
    assert world.do(APPROVER, "proposal.approve", {"proposal": number}).ok
    result = world.step(world.signed(APPROVER, "proposal.apply", {"proposal": number}))
    assert kinds(result) == ["proposal.applied", "module.registered", "module.activated", "manifest.updated"]
    assert (result.receipts[0].first_event_id, result.receipts[0].event_count) == (result.events[1].event_id, 4)
    assert active(world, "gate") == "1.0.0"
    registered = RegistryRecord.read(world.tree, "gate", "1.0.0")
    assert (registered.manifest, registered.proposal) == (document, number)
    record = ProposalRecord.read(world.tree, number)
    assert (record.state, record.author) == ("applied", AUTHOR)
    assert record.approvals == [{"approver": APPROVER, "key_id": signer(APPROVER).key_id}]
    assert replay_events(world.first, world.events) == world.tree


def test_the_dry_run_predicts_the_manifest_hash_of_a_patch():
    world = GovernedWorld()
    number = world.decide(PATCH)
    applied: Any = next(event.payload for event in world.events if event.kind == "proposal.applied")
    assert world.report(number)["manifest_hash"] == applied["manifest_hash"] == read_manifest(world.tree).hash
    assert read_manifest(world.tree).content == {"rules": {"gravity": 10}}
    assert read_manifest(world.tree).version == 2


def test_an_upgrade_takes_effect_only_with_an_activation_and_all_versions_are_kept():
    world, artifact = a_world("gate")
    newer = manifest("gate", artifact, version="2.0.0")
    upgrade = {"module_id": "gate", "from_version": "1.0.0", "to_version": "2.0.0", "wasm_hash": artifact}
    only = world.decide({"upgrade": [{**upgrade, "manifest": newer}]})
    assert active(world, "gate") == "1.0.0"  # an upgrade alone does not activate the new version
    assert "not put in force" in world.report(only)["warnings"][0]["message"]
    newest = manifest("gate", artifact, version="3.0.0")
    upgrade |= {"to_version": "3.0.0"}
    both = {"upgrade": [{**upgrade, "manifest": newest}], "activate": [{"module_id": "gate", "version": "3.0.0"}]}
    number = world.decide(both)
    assert active(world, "gate") == "3.0.0"
    assert "activates gate@3.0.0 instead of 1.0.0" in world.report(number)["changes"]
    kept = [RegistryRecord.read(world.tree, "gate", version) for version in ("1.0.0", "2.0.0", "3.0.0")]
    assert [record and record.manifest["version"] for record in kept] == ["1.0.0", "2.0.0", "3.0.0"]
    assert {record and record.manifest["wasm_hash"] for record in kept} == {artifact}
    world.decide({"deactivate": [{"module_id": "gate", "reason": "done"}]})
    assert active(world, "gate") is None
    assert read_manifest(world.tree).active == 0
    assert replay_events(world.first, world.events) == world.tree


def test_the_author_cannot_approve_and_the_threshold_counts_distinct_keys():
    world = GovernedWorld()
    assert world.codes(world.signed("twin", "agent.register", {}, key=AUTHOR)) == ["ok"]
    number = world.propose(PATCH)
    assert world.do(AUTHOR, "proposal.shadow", {"proposal": number}).ok
    ballot = {"proposal": number}
    assert world.do(AUTHOR, "proposal.approve", ballot).code == "unauthorized"
    world.governance = Governance(world.governance.key_ids, 2)
    result = world.step(world.signed("twin", "proposal.approve", ballot, key=AUTHOR))
    assert payload_of(result, "proposal.approved")["settled"] is False, "a key counts once across agents"
    result = world.step(world.signed(APPROVER, "proposal.approve", ballot))
    assert payload_of(result, "proposal.approved")["settled"] is True
    alone = GovernedWorld()  # two governance keys, with a threshold of one
    assert alone.codes(alone.signed("twin", "agent.register", {}, key=AUTHOR)) == ["ok"]
    number = alone.propose(PATCH)
    assert alone.do(AUTHOR, "proposal.shadow", {"proposal": number}).ok
    assert alone.do(AUTHOR, "proposal.approve", {"proposal": number}).code == "unauthorized"
    assert alone.codes(alone.signed("twin", "proposal.approve", {"proposal": number}, key=AUTHOR)) == ["ok"]


def approvals_by_one_key(world: GovernedWorld, number: int, count: int) -> list[str]:
    names = [f"{index:060d}" for index in range(count)]
    world.step(*[world.signed(name, "agent.register", {}, key=AUTHOR) for name in names])
    return world.codes(*[world.signed(name, "proposal.approve", {"proposal": number}, key=AUTHOR) for name in names])


def create_dry_run_proposal(rules: int) -> tuple[GovernedWorld, int]:
    world = GovernedWorld(rules=rules)
    world.governance = Governance(world.governance.key_ids, 2)
    number = world.propose(PATCH)
    assert world.do(AUTHOR, "proposal.shadow", {"proposal": number}).ok
    return world, number


def test_repeated_approvals_by_one_key_are_refused():
    world, number = create_dry_run_proposal(MAX_PROTOCOL_VERSION)
    assert set(approvals_by_one_key(world, number, 3)) == {"unauthorized"}
    assert world.do(APPROVER, "proposal.approve", {"proposal": number}).ok
    assert world.do(APPROVER, "proposal.apply", {"proposal": number}).ok


@pytest.mark.parametrize("rules", [0, 1])
def test_in_versions_0_and_1_approvals_that_overflow_the_proposal_record_are_refused(rules):
    world, number = create_dry_run_proposal(rules)
    codes = approvals_by_one_key(world, number, 600)
    assert (set(codes[:570]), set(codes[580:])) == ({"ok"}, {"too_large"})
    assert world.do(APPROVER, "proposal.reject", {"proposal": number, "reason": "x" * 256}).code == "too_large"
    assert world.do(APPROVER, "proposal.reject", {"proposal": number, "reason": ""}).ok
    assert replay_events(world.first, world.events) == world.tree


def test_a_dry_run_is_refused_if_its_report_does_not_fit_the_proposal_record(monkeypatch):
    world = GovernedWorld()
    number = world.propose(PATCH)
    monkeypatch.setattr(governance, "MAX_VALUE_BYTES", len(ProposalRecord.read(world.tree, number).encode()))
    assert world.do(AUTHOR, "proposal.shadow", {"proposal": number}).code == "too_large"
    assert world.report(number) == {}


def test_a_version_0_world_with_many_artifacts_can_upgrade_its_protocol_version():
    world = GovernedWorld()
    pieces = [piece for number in range(1100) for piece in split_artifact(b"%d" % number)]
    assert set(world.codes(*[world.signed(AUTHOR, "artifact.put", piece) for piece in pieces])) == {"ok"}
    world.tree = step(
        world.tree, dataclasses.replace(world.next_input([]), rules=MAX_PROTOCOL_VERSION), world.sandbox
    ).tree
    assert world.draft().rules == MAX_PROTOCOL_VERSION
    assert world.put(b"one more") == ["ok"]


def test_a_rotated_key_and_its_successor_count_as_one_signature():
    world = GovernedWorld(keys=("old", "new", "other"))
    old, new, other = world.governance.key_ids
    world.governance = Governance((old, other), 2)
    base = {"base": read_manifest(world.tree).hash, "changes": PATCH}
    assert world.do("old", "proposal.create", base).ok
    assert world.do("old", "proposal.shadow", {"proposal": 1}).ok
    world.governance = Governance((new, other), 2)
    result = world.step(world.signed("new", "proposal.approve", {"proposal": 1}))
    assert payload_of(result, "proposal.approved")["settled"] is False
    result = world.step(world.signed("other", "proposal.approve", {"proposal": 1}))
    assert payload_of(result, "proposal.approved")["settled"] is True
    assert world.do("other", "proposal.apply", {"proposal": 1}).ok


def test_applying_a_proposal_requires_the_threshold_of_current_governance_keys():
    world = GovernedWorld(keys=("one", "two", "three"))
    world.governance = Governance(world.governance.key_ids, 3)
    base = {"base": read_manifest(world.tree).hash, "changes": PATCH}
    assert world.do("one", "proposal.create", base).ok
    assert world.do("one", "proposal.shadow", {"proposal": 1}).ok
    result = world.step(world.signed("two", "proposal.approve", {"proposal": 1}))
    assert payload_of(result, "proposal.approved")["settled"] is False
    assert world.do("two", "proposal.approve", {"proposal": 1}).code == "unauthorized"
    assert world.do("one", "proposal.apply", {"proposal": 1}).code == "invalid_state"
    result = world.step(world.signed("three", "proposal.approve", {"proposal": 1}))
    assert payload_of(result, "proposal.approved")["settled"] is True
    full = world.governance
    world.governance = Governance((*full.key_ids[:2], "f" * 32), 3)
    refused = world.do("one", "proposal.apply", {"proposal": 1})
    assert (refused.code, refused.message) == ("unauthorized", "keys that signed for this proposal govern no longer")
    world.governance = full
    assert world.do("one", "proposal.apply", {"proposal": 1}).ok


@pytest.mark.parametrize("kind", sorted(governance.GOVERNANCE_KINDS - {governance.EFFECT_SETTLE}))
def test_governance_actions_are_refused_without_a_governance_key(kind):
    world, artifact = a_world()
    world.enter("eve")
    number = {"proposal": 1}
    payloads: dict[str, dict[str, Any]] = {
        "artifact.put": {"artifact": artifact, "index": 0, "count": 1, "data": b"code"},
        "artifact.remove": {"artifact": artifact},
        "proposal.create": {"base": read_manifest(world.tree).hash, "changes": PATCH},
        "proposal.reject": {**number, "reason": ""},
        "capability.grant": {"capability": "post", "kinds": ["*"], "expires_tick": 0},
        "capability.revoke": {"capability": "post"},
        "policy.set": {"rules": []},
        "resource.grant": {"agent_id": "eve", "kind": "power", "amount": 1},
    }
    before = {key: value for key, value in world.tree.items() if not key.startswith((b"meta", b"nonce/"))}
    receipt = world.do("eve", kind, payloads.get(kind, number))
    assert (receipt.code, receipt.message) == ("unauthorized", f"no governance key signs {kind}")
    after = {key: value for key, value in world.tree.items() if not key.startswith((b"meta", b"nonce/"))}
    assert after == before


def test_a_proposal_with_a_stale_base_cannot_be_created_dry_run_or_applied():
    world = GovernedWorld()
    stale = {"base": "0" * 64, "changes": PATCH}
    assert world.do(AUTHOR, "proposal.create", stale).code == "stale_base"
    first, second, third = world.propose(PATCH), world.propose(PATCH), world.propose(PATCH)
    for number in (first, second):
        assert world.do(AUTHOR, "proposal.shadow", {"proposal": number}).ok
        assert world.do(APPROVER, "proposal.approve", {"proposal": number}).ok
    assert world.do(AUTHOR, "proposal.apply", {"proposal": first}).ok
    assert world.do(AUTHOR, "proposal.apply", {"proposal": second}).code == "stale_base"
    assert world.do(AUTHOR, "proposal.shadow", {"proposal": third}).code == "stale_base"
    assert world.do(AUTHOR, "proposal.reject", {"proposal": second, "reason": "overtaken"}).ok


def test_the_stages_of_a_proposal_must_happen_in_order():
    world = GovernedWorld()
    number = {"proposal": world.propose(PATCH)}

    def code(kind, actor=AUTHOR, **fields):
        return world.do(actor, f"proposal.{kind}", {**number, **fields}).code

    assert [code("approve", APPROVER), code("apply")] == ["invalid_state"] * 2
    assert code("shadow") == ""
    assert [code("shadow"), code("apply")] == ["invalid_state"] * 2
    assert code("approve", APPROVER) == ""
    assert [code("shadow"), code("approve", APPROVER)] == ["invalid_state"] * 2
    assert code("reject", reason="no") == ""
    assert [code("shadow"), code("apply"), code("reject", reason="no")] == ["invalid_state"] * 3
    assert world.do(AUTHOR, "proposal.shadow", {"proposal": 7}).code == "not_found"
    record = ProposalRecord.read(world.tree, 1)
    assert (record.state, record.reason) == ("rejected", "no")
    assert world.propose(PATCH) == 2
    assert ProposalRecord.read(world.tree, 2).state == "proposed"


def test_the_number_of_open_proposals_is_limited_and_rejecting_one_frees_a_slot(monkeypatch):
    monkeypatch.setattr(governance, "MAX_OPEN_PROPOSALS", 1)
    world = GovernedWorld()
    number = world.propose(PATCH)
    base = read_manifest(world.tree).hash
    assert world.do(AUTHOR, "proposal.create", {"base": base, "changes": PATCH}).code == "invalid_state"
    assert world.do(AUTHOR, "proposal.reject", {"proposal": number, "reason": ""}).ok
    assert world.propose(PATCH) == number + 1


def register_gate(artifact, **fields):
    return {"register": [manifest("gate", artifact, **fields)]}


def upgrade_of(document, old, new, *, wasm_hash):
    versions = {"from_version": old, "to_version": new}
    return {"upgrade": [{"module_id": document["module_id"], **versions, "wasm_hash": wasm_hash, "manifest": document}]}


DRY_RUN_ERRORS = {
    "missing artifact": (lambda a: register_gate("0" * 64), "ARTIFACT_MISSING"),
    "no such export in the code": (lambda a: register_gate(a, exports=["call", "missing"]), "ABI_INCOMPATIBLE"),
    "another interface": (lambda a: register_gate(a, interface_version="wasm-2"), "ABI_INCOMPATIBLE"),
    "no such capability": (lambda a: register_gate(a, required_caps=["post"]), "CAPS_DENIED"),
    "above the maximum": (lambda a: register_gate(a, limits={**LIMITS, "max_gas": 10**9}), "LIMITS_EXCEEDED"),
    "a filter with a regex": (
        lambda a: register_gate(a, subscriptions=[{"action_kinds": ["*"], "filters": [{"path": "/kind", "re": ".*"}]}]),
        "INVALID_MANIFEST",
    ),
    "entry of another kind": (lambda a: register_gate(a, exports=["reduce"]), "INVALID_MANIFEST"),
    "version that is there": (lambda a: {"register": [manifest("old", a)]}, "VERSION_CONFLICT"),
    "activation of nothing": (lambda a: {"activate": [{"module_id": "gate", "version": "1"}]}, "VERSION_CONFLICT"),
    "deactivation of nothing": (lambda a: {"deactivate": [{"module_id": "gate", "reason": ""}]}, "VERSION_CONFLICT"),
    "upgrade from nothing": (lambda a: upgrade_of(manifest("gate", a), "0", "1.0.0", wasm_hash=a), "VERSION_CONFLICT"),
    "upgrade from a version that is not active": (
        lambda a: upgrade_of(manifest("old", a, version="2"), "0.9.0", "2", wasm_hash=a),
        "VERSION_CONFLICT",
    ),
    "upgrade with the manifest of another version": (
        lambda a: upgrade_of(manifest("old", a, version="3"), "1.0.0", "2", wasm_hash=a),
        "VERSION_CONFLICT",
    ),
    "a capability that has expired": (lambda a: register_gate(a, required_caps=["stale"]), "CAPS_DENIED"),
    "upgrade to other code": (
        lambda a: upgrade_of(manifest("old", a, version="2"), "1.0.0", "2", wasm_hash="0" * 64),
        "HASH_MISMATCH",
    ),
    "removal of nothing": (lambda a: {"patch": [{"remove": {"path": ["x"]}}]}, "INVALID_MANIFEST"),
    "a version that is not newer": (lambda a: {**PATCH, "new_version": 3}, "INVALID_MANIFEST"),
}


@pytest.mark.parametrize("what", DRY_RUN_ERRORS)
def test_the_dry_run_reports_the_error_code_of_an_invalid_change_set(what):
    make, code = DRY_RUN_ERRORS[what]
    world, artifact = a_world("old")
    world.decide({"register": [manifest("old", artifact, version="0.9.0")]})
    assert world.do(AUTHOR, "capability.grant", {"capability": "stale", "kinds": ["*"], "expires_tick": 1}).ok
    number = world.propose(make(artifact))
    receipt = world.do(AUTHOR, "proposal.shadow", {"proposal": number})
    report = world.report(number)
    assert receipt.code == "shadow_failed"
    assert report["status"] == "failed"
    assert [error["code"] for error in report["errors"]] == [code]
    assert receipt.message.startswith(code)
    assert ProposalRecord.read(world.tree, number).state == "proposed"
    assert replay_events(world.first, world.events) == world.tree


def test_a_failed_dry_run_can_be_repeated_after_the_artifact_is_uploaded():
    world = GovernedWorld()
    artifact = world.sandbox.add(b"late", nothing)
    number = world.propose(register_gate(artifact))
    assert world.do(AUTHOR, "proposal.shadow", {"proposal": number}).code == "shadow_failed"
    assert world.put(b"late") == ["ok"]
    assert world.do(AUTHOR, "proposal.shadow", {"proposal": number}).ok


def test_the_state_of_a_proposal_is_checked_before_its_artifacts():
    world = GovernedWorld()
    number = {"proposal": world.propose(register_gate("0" * 64))}
    assert world.do(AUTHOR, "proposal.apply", number).code == "invalid_state"
    assert world.do(AUTHOR, "proposal.reject", {**number, "reason": "nobody has the code"}).ok
    assert world.do(AUTHOR, "proposal.shadow", number).code == "invalid_state"
    assert world.do(AUTHOR, "proposal.apply", number).code == "invalid_state"


def test_the_dry_run_warns_about_a_module_that_would_never_be_called():
    world, artifact = a_world()
    number = world.propose(register_gate(artifact, limits={}, subscriptions=[]))
    assert world.do(AUTHOR, "proposal.shadow", {"proposal": number}).ok
    warnings = world.report(number)["warnings"]
    assert [warning["path"] for warning in warnings] == ["changes.register.gate"] * 2


def test_applying_a_proposal_fails_if_its_artifact_was_removed_after_the_dry_run():
    world, artifact = a_world()
    number = world.approved(register_gate(artifact))
    assert world.do(AUTHOR, "artifact.remove", {"artifact": artifact}).ok
    assert world.do(AUTHOR, "proposal.apply", {"proposal": number}).code == "shadow_failed"


def test_a_dry_run_of_module_code_requires_a_sandbox():
    world, artifact = a_world()
    number = world.propose(register_gate(artifact))
    shadow = world.signed(AUTHOR, "proposal.shadow", {"proposal": number})
    with pytest.raises(SandboxMissing):
        step(world.tree, world.next_input([shadow]))


def test_rule_modules_cannot_deny_governance_actions():
    world = GovernedWorld()

    def deny(given):
        decision = {"action_id": given["action"]["action_id"], "verdict": "deny"}
        return {"emits": [{"kind": "rule.decision", "payload": decision}]}

    world.install("wall", deny, role="rule", subscriptions=[{"action_kinds": ["*"]}])
    assert world.codes(world.signed("ada", "agent.register", {})) == ["denied"]
    world.decide({"deactivate": [{"module_id": "wall", "reason": "nobody gets in"}]})
    assert world.codes(world.signed("ada", "agent.register", {})) == ["ok"]


def test_activation_and_deactivation_take_effect_in_the_next_step():
    world, artifact = a_world()
    world.enter("ada")
    number = world.approved(
        {"register": [manifest("gate", artifact)], "activate": [{"module_id": "gate", "version": "1.0.0"}]}
    )
    apply = world.signed(AUTHOR, "proposal.apply", {"proposal": number})
    assert world.codes(apply, world.signed("ada", "agent.move", {"to": [1, 1]})) == ["ok", "ok"]
    assert world.sandbox.calls == []
    assert world.codes(world.signed("ada", "agent.move", {"to": [1, 2]})) == ["ok"]
    assert len(world.sandbox.calls) == 1
    remove = world.approved({"deactivate": [{"module_id": "gate", "reason": ""}]})
    gone = world.signed(AUTHOR, "proposal.apply", {"proposal": remove})
    assert world.codes(gone, world.signed("ada", "agent.move", {"to": [1, 3]})) == ["ok", "ok"]
    assert len(world.sandbox.calls) == 2
    world.move("ada")
    assert len(world.sandbox.calls) == 2
