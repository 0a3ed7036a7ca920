"""Sequences of edits that have broken a world. They run under all oracles, because random seeds reach some rarely."""

from typing import Any

import pytest

from agentworld_core.ids import peer_id_of
from agentworld_core.membership.directory import find_member
from tests.simulation.control.edits import run_step
from tests.simulation.control.remedies import complaints
from tests.simulation.control.runner import Script, play
from tests.simulation.control.user import NAME, WORLD, User
from tests.unit.operator.slow_nodes import Delays

SLOW_BLOCKS = Delays(block=3)
on_both = pytest.mark.parametrize("delays", [SLOW_BLOCKS, None], ids=["operator", "supervisor"])
VALIDATOR, KEY = ("Validator", "aurora-0"), ("MembershipKey", "aurora-0")


def check(script: Script, replicas: int = 4, delays: Delays | None = SLOW_BLOCKS) -> None:
    outcome = play(script, replicas=replicas, delays=delays)
    assert outcome.violation is None, "\n".join(outcome.lines)


def scale(user: User, replicas: int) -> None:
    user.edit(WORLD, {"validators": {"replicas": replicas}})


def revoke(user: User, name: str) -> str:
    key_id = user.plane.resources("MembershipKey")[name]["status"]["keys"][-1]["keyId"]
    user.edit(("MembershipKey", name), {"revoked": [{"keyId": key_id, "reason": "leaked"}]})
    return key_id


def replace_identity(user: User) -> str:
    signer = user.generate_key()
    name = f"identity-{len(user.signers)}"
    user.plane.store("Secret", name, {"identity.pem": signer.pem().decode()})
    user.edit(VALIDATOR, {"identity": {"secretRef": {"name": name}}})
    return peer_id_of(signer.public_key)


async def until_pending(user: User) -> None:
    await run_step(user, ("wait-for-directory", 30))
    assert user.plane.successors() or user.plane.drafts()


async def go_offline(user: User) -> None:
    await run_step(user, ("go-offline", 1))
    await user.plane.settle(sign=user.sign)


def status(user: User) -> dict[str, Any]:
    return user.plane.resources("World")[NAME]["status"]


def texts(user: User) -> str:
    return " ".join(text for key, text in complaints(user.plane) if key == WORLD)


@on_both
def test_scale_up_that_is_taken_back_while_its_directory_is_pending(delays):
    async def script(user: User) -> None:
        scale(user, 7)
        await until_pending(user)
        scale(user, 4)

    check(script, delays=delays)


@on_both
def test_outdated_draft_is_not_offered_for_signing(delays):
    async def script(user: User) -> None:
        await go_offline(user)
        for replicas, is_outdated in ((7, False), (4, True), (7, False), (4, True)):
            scale(user, replicas)
            await user.plane.settle()
            assert ("Do not sign it" in texts(user), "governance sign" in texts(user)) == (is_outdated, not is_outdated)

    check(script, delays=delays)


@on_both
def test_replicas_that_never_joined_leave_no_data(delays):
    async def script(user: User) -> None:
        user.plane.set_away([f"aurora-{number}" for number in range(4, 9)])
        scale(user, 9)
        await user.plane.settle()
        if delays is None:
            data = user.plane.machine.home.node_folder("aurora-8") / "data"
            data.mkdir(exist_ok=True)
            (data / "world.sqlite").touch()
        scale(user, 4)
        await user.plane.settle()
        if delays is None:
            assert not (data / "world.sqlite").exists()
        else:
            assert len(user.plane.resources("PersistentVolumeClaim")) == 4

    check(script, delays=delays)


@on_both
@pytest.mark.parametrize("is_pending", [False, True])
def test_revocation_beside_a_scale_down_keeps_the_quorum(delays, is_pending):
    async def script(user: User) -> None:
        scale(user, 3)
        if is_pending:
            await until_pending(user)
        revoke(user, "aurora-1")

    check(script, delays=delays)


@on_both
def test_governance_key_that_only_the_pending_directory_trusts_is_not_revoked(delays):
    async def script(user: User) -> None:
        user.edit(("MembershipKey", "aurora-governance"), {"generation": 2})
        await until_pending(user)
        key_id = revoke(user, "aurora-governance")
        await user.plane.settle()
        assert all(key_id not in revoked for revoked in user.plane.revoked_by_node().values())

    check(script, delays=delays)


@on_both
def test_default_governance_key_signs_its_replacement_and_does_not_return(delays):
    async def script(user: User) -> None:
        first = user.plane.chain[-1].governance
        key = {("MembershipKey", "ops"): {"world": NAME, "purpose": "Governance"}}
        user.commit({**key, WORLD: {"governance": {"keys": ["ops"]}}})
        await user.plane.settle()
        second = user.plane.chain[-1].governance
        user.undo()
        await user.plane.settle()
        assert len({first, second, user.plane.chain[-1].governance}) == 3

    check(script, 1, delays)


def test_revocation_survives_the_pruning_of_its_membership_key_before_it_is_signed():
    async def script(user: User) -> None:
        own = ("MembershipKey", "aurora-0-own")
        user.commit({own: {"world": NAME, "validator": "aurora-0"}})
        await user.plane.settle()
        user.edit(WORLD, {"hibernated": True})
        await user.plane.settle()
        key_id = revoke(user, own[1])
        await user.plane.settle()
        user.commit({own: None})
        await user.plane.settle()
        user.edit(WORLD, {"hibernated": None})
        await user.plane.settle()
        assert [row["keyId"] for row in status(user)["revocations"]] == [key_id]

    check(script)


@pytest.mark.parametrize("loss", ["delete", "recover-deleted", "restore"])
def test_patches_survive(loss):
    async def script(user: User) -> None:
        await run_step(user, ("back-up", 0))
        identity = replace_identity(user)
        user.edit(KEY, {"rotation": {"interval": "720h"}})
        await user.plane.settle()
        uid = user.plane.resources("Validator")["aurora-0"]["metadata"]["uid"]
        if loss == "delete":
            user.delete(VALIDATOR)
            user.delete(KEY)
        else:
            await run_step(user, (loss, 1))
        await user.plane.settle()
        assert user.plane.clusters == 2 or user.plane.resources("Validator")["aurora-0"]["metadata"]["uid"] != uid
        assert find_member(user.plane.chain[-1], "aurora-0").peer_id == identity
        assert "nextRotationTime" in user.plane.resources("MembershipKey")["aurora-0"]["status"]

    check(script)


@pytest.mark.parametrize("write", range(1, 5))
def test_patches_survive_a_kill_while_their_validator_is_generated_again(write):
    async def script(user: User) -> None:
        user.edit(VALIDATOR, {"weight": 2})
        await user.plane.settle()
        user.delete(VALIDATOR)
        user.plane.kill_at_write(write, before=False)
        await user.plane.settle()
        assert user.plane.resources("Validator")["aurora-0"]["spec"]["weight"] == 2

    check(script, 1)


def test_removing_the_reference_to_a_new_identity_does_not_bring_the_leaked_one_back():
    async def script(user: User) -> None:
        replace_identity(user)
        await user.plane.settle()
        user.undo()
        await user.plane.settle()
        assert len({directory.members[0].peer_id for directory in user.plane.chain}) == 3

    check(script)


def test_identity_that_the_quorum_cannot_accept_can_be_taken_back():
    async def script(user: User) -> None:
        replace_identity(user)
        await user.plane.settle()
        user.plane.delete_pod("aurora-0")
        await user.plane.settle()
        assert not user.plane.can_commit()

    check(script, 3)


def test_revocation_does_not_count_on_a_validator_whose_identity_is_not_accepted_yet():
    async def script(user: User) -> None:
        replace_identity(user)
        user.plane.delete_pod("aurora-0")
        await user.plane.wait(1)
        while not (node := user.plane.nodes.nodes.get("aurora-0")) or not node.synced:
            await user.plane.wait(1)
        revoke(user, "aurora-1")

    check(script)


def test_validator_that_was_suspended_during_a_revocation_must_confirm_it():
    async def script(user: User) -> None:
        user.edit(VALIDATOR, {"suspend": True})
        await user.plane.settle()
        revoke(user, "aurora-1")
        await user.plane.settle()
        user.plane.set_away(["aurora-0", "aurora-2"])
        user.edit(VALIDATOR, {"suspend": None})
        await user.plane.settle()
        assert status(user)["revocations"][0]["pendingNodes"] == ["aurora-0"]

    check(script, 7)


def test_supervisor_keeps_confirmations_across_a_restart():
    async def script(user: User) -> None:
        revoke(user, "aurora-1")
        await user.plane.settle()
        user.plane.set_away(["aurora-2"])
        user.plane.restart()
        await user.plane.settle()
        assert user.plane.condition(WORLD, "RevocationsConverged")["status"] == "True"

    check(script, delays=None)


@pytest.mark.parametrize("stop", ["paused", "hibernated", None])
def test_status_forgets_the_former_bucket(stop):
    async def script(user: User) -> None:
        await run_step(user, ("back-up", 0))
        user.plane.nodes.commit(5)
        await user.plane.settle()
        assert status(user)["storage"]["bucketComplete"]
        user.edit(WORLD, {"storage": {"objectStore": {"prefix": "second"}}} | ({stop: True} if stop else {}))
        await user.plane.wait(1)
        storage = status(user)["storage"]
        assert (storage["bucketComplete"], storage["bucketHeight"], "bucketTime" in storage) == (False, 0, False)
        assert stop or user.plane.condition(WORLD, "Reconciling")["reason"] == "NodesPending"

    check(script, 1)


def test_drained_validator_finishes():
    async def script(user: User) -> None:
        user.edit(VALIDATOR, {"drain": True})
        await user.plane.settle()
        assert user.plane.condition(VALIDATOR, "Reconciling")["reason"] == "ValidatorLeft"

    check(script)


def test_restore_names_the_patches_that_offline_governance_has_not_signed():
    async def script(user: User) -> None:
        await go_offline(user)
        await run_step(user, ("back-up", 0))
        user.edit(KEY, {"rotation": {"interval": "720h"}})
        await run_step(user, ("restore", 1))
        events = [item for item in user.plane.resources("Event").values() if item["reason"] == "RestoreWarning"]
        assert any("its patches of MembershipKey aurora-0 are not restored" in item["message"] for item in events)

    check(script, 1)


def test_supplied_identity_that_was_replaced_is_refused():
    async def script(user: User) -> None:
        replace_identity(user)
        await user.plane.settle()
        current = replace_identity(user)
        await user.plane.settle()
        user.undo()
        await user.plane.settle()
        assert "has been replaced, and may have leaked" in texts(user)
        assert find_member(user.plane.chain[-1], "aurora-0").peer_id == current
        assert user.plane.condition(VALIDATOR, "Ready")["status"] == "True", "the pod keeps the current identity"

    check(script)


def test_draft_with_roles_that_were_taken_back_is_outdated():
    async def script(user: User) -> None:
        await go_offline(user)
        user.edit(VALIDATOR, {"roles": ["validator", "storage", "gateway"]})
        await user.plane.settle()
        user.undo()
        await user.plane.settle()
        assert "because it gives aurora-0 the roles" in texts(user)

    check(script)


def test_paused_world_reports_an_outdated_draft_after_a_restart():
    async def script(user: User) -> None:
        await go_offline(user)
        scale(user, 5)
        await user.plane.settle()
        user.edit(WORLD, {"validators": {"replicas": 4}, "paused": True})
        user.plane.restart()
        await user.plane.settle()
        assert user.plane.condition(WORLD, "DirectoryConverged")["reason"] == "DraftOutdated"

    check(script)


def test_world_without_valid_manifests_does_not_vouch_for_a_new_bucket():
    async def script(user: User) -> None:
        await run_step(user, ("back-up", 0))
        user.plane.nodes.commit(5)
        await user.plane.settle()
        user.plane.harness.lose_last_valid()
        user.plane.kube.merge(*KEY, {"spec": {"rotation": {"interval": "1s", "overlap": "100h"}}})
        user.edit(WORLD, {"storage": {"objectStore": {"prefix": "second"}}})
        check_oracles, user.plane.on_reconcile = user.plane.on_reconcile, lambda: None  # they parse the resources
        await user.plane.wait(2)
        storage = status(user)["storage"]
        assert status(user)["phase"] == "Invalid"
        assert (storage["bucketComplete"], storage["bucketHeight"], "bucketTime" in storage) == (False, 0, False)
        user.plane.kube.merge(*KEY, {"spec": {"rotation": None}})
        user.plane.on_reconcile = check_oracles

    check(script, 1)


def test_world_is_adopted_after_all_its_first_keys_were_replaced():
    async def script(user: User) -> None:
        user.edit(KEY, {"generation": 2})
        await user.plane.settle()
        user.plane.skip(2 * 86_400_000)
        await user.plane.settle()
        uid = user.plane.resources("World")[NAME]["metadata"]["uid"]
        for secret in user.plane.resources("Secret").values():
            if secret["metadata"]["name"].endswith("aurora-0-g1"):
                user.plane.kube.remove("Secret", secret["metadata"]["name"])
        user.delete(WORLD)
        await user.plane.wait(3)
        user.reapply()
        user.annotate(WORLD, "agentworld.dev/adopt", uid)

    check(script, 1)


def test_pruned_manifest_of_a_generated_validator_is_taken_back():
    async def script(user: User) -> None:
        user.commit({VALIDATOR: {"world": NAME, "suspend": True}})
        await user.plane.settle()
        user.undo()
        await user.plane.settle()
        assert not user.plane.resources("Validator")["aurora-0"]["spec"].get("suspend")

    check(script)
