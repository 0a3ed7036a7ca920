"""An interrupted restore continues with the blocks that it has replayed, if they belong to the same history."""

import asyncio
import dataclasses
import shutil
from contextlib import closing, nullcontext
from pathlib import Path

import pytest

from agentworld_client.audit.verifier import Verifier
from agentworld_client.errors import VerificationFailed
from agentworld_control.restore.key_backup import KeyBackup
from agentworld_control.restore.plan import RestorePlan
from agentworld_control.restore.restore_point import RestorePoint
from agentworld_core.errors import NotAvailable
from agentworld_core.planning.topology import IMPLIED_LABEL
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.storage.world_file import WORLD_DB
from agentworld_supervisor import restore as restoring
from agentworld_supervisor.desired import DesiredState
from agentworld_supervisor.manifests import parse_documents
from agentworld_util.files import user_data_dir
from tests.unit.client.chain_source import ChainSource, a_chain
from tests.unit.core.ledger.chains import Chain
from tests.unit.core.manifests.samples import manifest
from tests.unit.core.world.agents import register

MANIFESTS = parse_documents([("test", manifest("World", "aurora", {}))])


@pytest.fixture(scope="module")
def chain() -> Chain:
    return a_chain()


@pytest.fixture(autouse=True)
def without_global_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.sync", lambda: None)


def names_in(folder: Path, pattern: str = "*") -> list[str]:
    return sorted(path.name for path in folder.glob(pattern))


def build_plan(chain: Chain, height: int) -> RestorePlan:
    return RestorePlan(
        point=RestorePoint(height=height, is_past=False, directory=chain.genesis.directory, kept=None),
        genesis=chain.genesis,
        manifests=(),
        topology=DesiredState(MANIFESTS.manifests).topology(),
        keys=KeyBackup(manifests=(), keys={}, identities={}),
    )


async def restore(chain: Chain, folder: Path, *, height: int | None = None, at_height=lambda _height: None):
    """Restore a chain, and return the report and the heights that were replayed."""
    replayed = set()

    def progress(done: int, _goal: int) -> None:
        replayed.add(done)
        at_height(done)

    plan = build_plan(chain, height or len(chain.bundles))
    options = {"manifest_set": MANIFESTS, "secrets": {}, "trusted_genesis": None, "sandbox": None}
    report = await restoring.restore_world(ChainSource(chain), plan, folder, progress=progress, **options)
    return report, sorted(replayed)


async def interrupt(chain: Chain, folder: Path, height: int, error: BaseException) -> None:
    def fail(done: int) -> None:
        if done == height:
            raise error

    with pytest.raises(type(error)):
        await restore(chain, folder, at_height=fail)
    assert folder.name not in names_in(folder.parent)


async def test_a_killed_restore_resumes_and_gives_the_same_world(chain, tmp_path):
    def copy_open_files(height: int) -> None:
        if height == 5:
            shutil.copytree(tmp_path / ".whole.new", tmp_path / ".killed.new")

    expected, _ = await restore(chain, tmp_path / "whole", at_height=copy_open_files)
    report, replayed = await restore(chain, tmp_path / "killed")
    assert replayed == [6, 7, 8]
    assert report.as_dict() == {**expected.as_dict(), "stored_blocks": 5, "fetched_blocks": 3}
    (data,) = (tmp_path / "killed").glob("nodes/*/data")
    with closing(Ledger.open(data, chain.genesis)) as ledger:
        assert (ledger.chain, [ledger.bundle(height) for height in range(1, 9)]) == (chain.state, chain.bundles)
    assert names_in(tmp_path) == ["killed", "whole"]


@pytest.mark.parametrize(("error", "height"), [(asyncio.CancelledError(), 8), (NotAvailable("no answer"), 4)])
async def test_ctrl_c_and_an_outage_keep_the_blocks_but_no_keys(chain, tmp_path, error, height):
    await interrupt(chain, tmp_path / "aurora", height, error)
    assert names_in(tmp_path / ".aurora.new") == ["lock", "replayed"]
    report, replayed = await restore(chain, tmp_path / "aurora")
    assert replayed == list(range(height + 1, 9))
    whole = await Verifier(chain.genesis).verify(ChainSource(chain))
    assert (report.state_root, report.actions, report.signers) == (whole.state_root, whole.actions, whole.signers)


@pytest.mark.parametrize("change", ["other history", "lower height", "damaged file"])
async def test_replayed_blocks_that_do_not_match_are_discarded(chain, tmp_path, change):
    await interrupt(chain, tmp_path / "aurora", 8, asyncio.CancelledError())
    wanted = a_chain(last=[register("eve")]) if change == "other history" else chain
    height = 4 if change == "lower height" else 8
    if change == "damaged file":
        (tmp_path / ".aurora.new" / "replayed" / WORLD_DB).write_bytes(b"x" * 8192)
    report, replayed = await restore(wanted, tmp_path / "aurora", height=height)
    assert (replayed, report.state_root) == (list(range(1, height + 1)), wanted.bundles[height - 1].block.state_root)
    assert names_in(tmp_path, "**/*.damaged-*") == []


async def test_a_failed_verification_leaves_nothing(chain, tmp_path):
    await interrupt(chain, tmp_path / "aurora", 4, VerificationFailed("wrong block", height=5, place="blocks"))
    assert names_in(tmp_path) == []


class TestManifestsForACluster:
    """``restore --manifests`` and ``kubectl agentworld restore`` verify the blocks without storing them."""

    @pytest.fixture(autouse=True)
    def save_after_every_block(self, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
        monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
        monkeypatch.setattr("agentworld_supervisor.resumable_verification.SAVE_INTERVAL_MS", 0)

    async def verify(self, chain: Chain, *, height: int = 8, stop_at: int = 0) -> list[int]:
        """Create the manifests, and return the heights that were verified."""
        verified = set()

        def progress(done: int, _goal: int) -> None:
            verified.add(done)
            if done == stop_at:
                raise asyncio.CancelledError

        plan = build_plan(chain, height)
        options = {"location": None, "manifest_set": MANIFESTS, "trusted_genesis": None}
        with pytest.raises(asyncio.CancelledError) if stop_at else nullcontext():
            await restoring.build_restore_manifests(ChainSource(chain), plan, progress=progress, **options)
        return sorted(verified)

    # Block 2 schedules a membership directory, which is not yet active at that height.
    @pytest.mark.parametrize("height", [2, 5, 8])
    async def test_verification_resumes_and_a_finished_run_is_not_reused(self, chain, height):
        await self.verify(chain, stop_at=height)
        assert await self.verify(chain) == list(range(height + 1, 9))
        assert await self.verify(chain) == list(range(1, 9))

    @pytest.mark.parametrize("change", ["other history", "lower height", "damaged file"])
    async def test_a_saved_position_that_does_not_match_is_ignored(self, chain, change):
        await self.verify(chain, stop_at=8)
        wanted = a_chain(last=[register("eve")]) if change == "other history" else chain
        height = 4 if change == "lower height" else 8
        (position_file,) = (user_data_dir() / ".verifying").iterdir()
        if change == "damaged file":
            position_file.write_bytes(position_file.read_bytes()[:-1])
        assert await self.verify(wanted, height=height) == list(range(1, height + 1))

    async def test_an_invalid_block_after_the_saved_position_is_detected(self, chain):
        await self.verify(chain, stop_at=5)
        wrong = a_chain()
        wrong.bundles[5] = dataclasses.replace(wrong.bundles[5], certificate=wrong.bundles[4].certificate)
        with pytest.raises(VerificationFailed) as failure:
            await self.verify(wrong)
        assert failure.value.height == 6
        assert names_in(user_data_dir() / ".verifying") == []

    async def test_an_unwritable_user_data_directory_causes_one_warning(self, chain, caplog):
        user_data_dir().write_text("not a directory")
        assert await self.verify(chain) == list(range(1, 9))
        assert caplog.text.count("cannot resume") == 1


async def test_manifests_for_a_cluster_keep_only_the_users_own_generated_resources(chain, monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    exported, saved = (
        manifest("MembershipKey", name, {"world": "aurora", "purpose": "Governance"}) for name in ("exported", "saved")
    )
    for item in (exported, saved):
        item["metadata"]["labels"] = {IMPLIED_LABEL: "true"}
    manifests = await restoring.build_restore_manifests(
        ChainSource(chain),
        dataclasses.replace(build_plan(chain, 8), manifests=[saved]),
        manifest_set=parse_documents([("test", item) for item in (manifest("World", "aurora", {}), exported, saved)]),
        location=None,
        trusted_genesis=None,
        progress=lambda _done, _goal: None,
    )
    assert [item["metadata"]["name"] for item in manifests if item["kind"] == "MembershipKey"] == ["exported"]
