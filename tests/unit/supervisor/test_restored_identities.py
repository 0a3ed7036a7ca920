"""A restore recreates the Secrets of node identities that the user supplied."""

from agentworld_control.restore.key_backup import KeyBackup
from agentworld_control.restore.restore_point import identity_secrets
from agentworld_core.signing import Ed25519Signer
from tests.unit.core.manifests.samples import validator


def test_user_supplied_identities_are_restored_under_their_secret_names():
    mine, other = Ed25519Signer(b"i" * 32), Ed25519Signer(b"o" * 32)
    own = validator("own", identity={"secretRef": {"name": "mine", "key": "own.pem"}})
    (made,) = identity_secrets(
        [own, validator("other")], KeyBackup(manifests=[], keys={}, identities={"own": mine, "other": other})
    )
    assert made["metadata"] == {"name": "mine"}
    assert made["stringData"] == {"own.pem": mine.pem().decode()}
