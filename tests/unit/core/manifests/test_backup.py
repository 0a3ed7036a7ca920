"""Tests for ``spec.backup``. A mistyped age recipient is rejected, because its backups could never be decrypted."""

import pytest

from agentworld_core.manifests.fields import InvalidManifest
from agentworld_core.planning.immutable_fields import ineffective_fields
from tests.unit.core.manifests.samples import world

KEY = "age10g6z3qwlzqjxke7fvgycce0jxhsxgecyn98fjdk7yusc7vgm6vasuk822a"


def test_age_public_key_is_accepted_as_recipient():
    assert world(backup={"recipients": [KEY]}).spec.backup.recipients == (KEY,)


def test_backup_without_a_bucket_is_reported_as_ineffective():
    assert ineffective_fields(world(backup={"recipients": [KEY]})) == ["spec.backup"]
    assert ineffective_fields(world(backup={"recoveryPoint": "5s"})) == ["spec.backup"]
    assert ineffective_fields(world(backup={"recipients": [KEY]}, storage={"objectStore": {"bucket": "worlds"}})) == []


@pytest.mark.parametrize("wrong", ["0s", "999ms", "61m", "30 sec", 30])
def test_invalid_recovery_point_is_rejected_with_its_field(wrong):
    with pytest.raises(InvalidManifest) as caught:
        world(backup={"recoveryPoint": wrong})
    assert caught.value.field == "spec.backup.recoveryPoint"


@pytest.mark.parametrize(
    "wrong",
    [KEY[:-1] + "q", KEY[:-1], KEY.upper(), "AGE-SECRET-KEY-1QQ", "age1"],
    ids=["wrong checksum", "truncated", "upper case", "private key", "prefix only"],
)
def test_invalid_recipient_is_rejected_with_its_field(wrong, text_snapshot):
    with pytest.raises(InvalidManifest) as caught:
        world(backup={"recipients": [wrong]})
    assert caught.value.field == "spec.backup.recipients[0]"
    assert "age-keygen" in str(caught.value.remedy)
    assert caught.value.message == text_snapshot
