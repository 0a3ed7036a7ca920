"""Listings of a world directory ignore the files that we did not write, and nothing deletes them."""

import shutil
from pathlib import Path

import pytest

from agentworld_cli.local.supervision import clear_world
from agentworld_cli.local.world_choice import TEMPLATE
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.delivery_spec import SecretEntry
from agentworld_node.lease.file import FileLeaseStore
from agentworld_supervisor.atomic_dir import create_dir_atomically
from agentworld_supervisor.manifests import read_manifests
from agentworld_supervisor.module_store import ModuleStore
from agentworld_supervisor.world_dir import WorldDir
from tests.archives import extract
from tests.foreign_files import APPLE_DOUBLE, changed_files, scatter_foreign_files
from tests.unit.node.material import signer
from tests.unit.node.storage.format_v1_dirs import COMPAT

pytestmark = pytest.mark.quick


def released_world(folder: Path, archive: str = "release-3/protected.tar.xz") -> WorldDir:
    extract(COMPAT / archive, folder)
    return WorldDir(next(folder.glob("*/world.json")).parent)


@pytest.mark.parametrize("archive", ["release-1/world.tar.xz", "release-3/protected.tar.xz"])
def test_a_reset_deletes_all_of_our_files_and_no_others(tmp_path, archive):
    home = released_world(tmp_path, archive)
    home.save_secrets({}, [SecretEntry(name="audit-token", key=key) for key in ("token", "previous")])
    foreign = scatter_foreign_files(home.folder)
    reported = home.clear()
    assert changed_files(foreign) == []
    left = {path for path in home.folder.rglob("*") if not path.is_dir()} - foreign.keys()
    assert {path.name for path in left} <= {"world.json", "lock", "ada.pem", "bob.pem"}
    assert "genesis.cbor.20261229" in reported


def test_copies_are_neither_read_nor_deleted_while_a_world_runs(tmp_path):
    home = released_world(tmp_path)
    entry = SecretEntry(name="audit-token", key="token")
    home.save_secrets({}, [entry])
    home.save_unsigned({"directory-2.cbor": b"draft"}, before={})
    home.write(home.folder / "revocations" / f"{'a' * 32}.cbor", b"")
    foreign = scatter_foreign_files(home.folder)
    shutil.copytree(home.folder / "nodes/vault-0", home.folder / "nodes/vault-0-old")
    shutil.copytree(home.folder / "deployments/auction", home.folder / "deployments/auction.bak")

    assert [config.node_id for config in home.node_configs()] == ["vault-0"]
    assert (home.signed().revocations, [*home.unsigned()]) == ({}, ["directory-2.cbor"])
    assert ModuleStore(home).module_ids() == ["auction"]
    assert max(FileLeaseStore(home.lease_file)._list_versions()) < 1000
    home.save_unsigned({}, before=home.unsigned())
    home.save_secrets({}, [])
    home.write_key_folder("vault-0", {2: signer("new")}, signer("new").key_id)
    ModuleStore(home).delete("auction")
    home.remove_node("vault-0", delete_data=True)
    assert changed_files(foreign) == []
    deleted = ("secrets/audit-token_token", "nodes/vault-0/keys/g1.pem", "nodes/vault-0/data/world.sqlite")
    assert not any((home.folder / name).exists() for name in (*deleted, "deployments/auction/record.json"))


def test_metadata_of_macos_is_neither_a_manifest_nor_an_obstacle(tmp_path):
    (tmp_path / "._world.yaml").write_bytes(APPLE_DOUBLE)
    (tmp_path / ".DS_Store").write_bytes(APPLE_DOUBLE)
    with pytest.raises(InvalidField, match=r"is not empty: it contains \.DS_Store"), create_dir_atomically(tmp_path):
        pass
    WorldDir(tmp_path).prepare()
    (tmp_path / "world.yaml").write_text(TEMPLATE.format(name="aurora"))
    assert len(read_manifests([tmp_path]).manifests) == 2


def test_a_reset_keeps_copies_whose_names_are_valid_ids(tmp_path):
    home = released_world(tmp_path)
    ring = home.ring("vault-0")
    home.save_rotation("vault-0", ring.progress, ring.active_key_id)
    for folder in ("keys", "nodes"):
        shutil.copytree(home.folder / folder / "vault-0", home.folder / folder / "vault-0-old")
    copies = {path: path.read_bytes() for path in home.folder.glob("*/vault-0-old/**/*") if path.is_file()}
    assert {"keys/vault-0-old", "nodes/vault-0-old"} <= set(clear_world(home.folder))
    assert changed_files(copies) == []
    assert list(home.folder.glob("*/vault-0")) == []
    assert home.genesis() is None


def test_a_reset_deletes_the_secrets_of_a_world_that_only_an_earlier_release_has_run(tmp_path):
    home = released_world(tmp_path)
    shutil.copy(home.secrets_folder / "audit-token_token", home.secrets_folder / "audit-token_old")
    clear_world(home.folder)
    assert [path.name for path in home.secrets_folder.iterdir()] == ["audit-token_old"]
