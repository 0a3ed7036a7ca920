"""Manifests are read as kubectl reads them, and all their errors are reported together."""

import json
from io import BytesIO
from pathlib import Path
from types import SimpleNamespace

import pytest
import yaml

from agentworld_supervisor.manifests import (
    Complaint,
    ManifestSet,
    RefusedManifests,
    parse_documents,
    read_manifests,
)
from tests.unit.supervisor.fakes import key

pytestmark = pytest.mark.quick


WORLD = """apiVersion: agentworld.dev/v1alpha1
kind: World
metadata: {name: aurora}
spec:
  validators: {replicas: 4}
"""


def refused(folder: Path, text: str) -> list[Complaint]:
    path = folder / "bad.yaml"
    path.write_text(text)
    with pytest.raises(RefusedManifests) as caught:
        read_manifests([path])
    return list(caught.value.complaints)


def test_directories_files_multi_document_yaml_lists_and_json_are_read(tmp_path):
    (tmp_path / "a.yaml").write_text(f"---\n{WORLD}---\n# nothing here\n---\n")
    (tmp_path / "b.json").write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": [key("k1"), key("k2")]}))
    (tmp_path / "notes.txt").write_text("not a manifest")
    single = tmp_path / "elsewhere"
    single.write_text(json.dumps(key("k3")))

    reading = read_manifests([tmp_path, single])

    assert [item.identity for item in reading.manifests] == [
        ("World", "aurora"),
        ("MembershipKey", "k1"),
        ("MembershipKey", "k2"),
        ("MembershipKey", "k3"),
    ]
    assert reading.manifests[0].source == str(tmp_path / "a.yaml")
    assert reading.notices == ()


def test_api_server_validation_applies_to_new_manifests_but_not_to_stored_ones(tmp_path, text_snapshot):
    sink = "{webhook: {url: 'https://me:pw@pager.example/'}}"
    text = f"{WORLD}  image: {{tag: no such}}\n  revocation: {{delivery: {{sinks: [{sink}]}}}}\n"
    says = [str(complaint) for complaint in refused(tmp_path, text)]
    assert [any(part in said for said in says) for part in ("secretRef", "spec.image.tag")] == [True, True]
    assert says == text_snapshot
    assert len(parse_documents([("the record of a world", yaml.safe_load(text))]).manifests) == 1


def test_manifests_parse_the_same_from_utf16_with_crlf_json_and_stdin(tmp_path, monkeypatch):
    (tmp_path / "WORLD.YAML").write_bytes(WORLD.replace("\n", "\r\n").encode("utf-16"))
    (given,) = read_manifests([tmp_path]).manifests
    annotated = {**given.manifest, "metadata": {"name": "aurora", "annotations": {"motto": "\N{EARTH GLOBE AMERICAS}"}}}
    (tmp_path / "world.json").write_text(json.dumps(annotated, indent="\t"))
    (as_json,) = read_manifests([tmp_path / "world.json"]).manifests
    assert as_json.manifest == annotated

    typed = SimpleNamespace(buffer=BytesIO(WORLD.encode()))
    monkeypatch.setattr("sys.stdin", typed)
    (piped,) = read_manifests([Path("-")]).manifests
    assert (piped.resource, piped.source) == (given.resource, "standard input")


def test_objects_of_other_apis_are_skipped_with_a_notice(tmp_path, text_snapshot):
    (tmp_path / "a.yaml").write_text(WORLD + "---\napiVersion: v1\nkind: Namespace\nmetadata: {name: games}\n")

    reading = read_manifests([tmp_path])

    assert [str(item) for item in reading.manifests] == ["World aurora"]
    (notice,) = reading.notices
    assert notice.startswith(f"{tmp_path}/a.yaml: Namespace games ")
    assert notice == text_snapshot


def test_all_errors_in_all_files_are_reported(tmp_path, text_snapshot):
    (tmp_path / "a.yaml").write_text(WORLD.replace("replicas: 4", "replicas: many, spare: 1"))
    (tmp_path / "b.yaml").write_text("kind: [World")
    (tmp_path / "c.yaml").write_text(WORLD.replace("name: aurora", "name: Aurora"))

    with pytest.raises(RefusedManifests) as caught:
        read_manifests([tmp_path, tmp_path / "missing.yaml"])

    text = str(caught.value)
    assert "5 problems" in text
    for part in (
        "a.yaml: World aurora: spec.validators.replicas:",
        "spec.validators.spare:",
        "b.yaml:",
        "c.yaml: World (no name): metadata.name:",
        "missing.yaml:",
    ):
        assert part in text
    assert text == text_snapshot


@pytest.mark.parametrize(
    ("text", "says"),
    [
        pytest.param("just text", "mapping", id="text"),
        pytest.param("- a\n- b", "mapping", id="list"),
        pytest.param(WORLD.replace("agentworld.dev/v1alpha1", "agentworld.dev/v9"), "apiVersion", id="unknown-version"),
        pytest.param(WORLD.replace("agentworld.dev", "agentword.dev"), "apiVersion", id="misspelled-group"),
        pytest.param(WORLD.replace("apiVersion: agentworld.dev/v1alpha1", ""), "apiVersion", id="no-version"),
        pytest.param(WORLD.replace("kind: World", "kind: Wrld"), "Wrld", id="misspelled-kind"),
        pytest.param(WORLD + "  validators: {replicas: 5}\n", "duplicate", id="duplicate-key"),
        pytest.param(WORLD + "---\n" + WORLD, "World aurora", id="duplicate-manifest"),
        pytest.param("!!python/object/apply:os.system [true]", "YAML", id="python-tag"),
        pytest.param("a: &a [*a]", "aliases", id="recursive-list"),
        pytest.param("a: &a {x: {y: *a}}", "aliases", id="recursive-mapping"),
        pytest.param(
            "\n".join(f"a{n}: &a{n} [{', '.join([f'*a{n - 1}' if n else '0'] * 9)}]" for n in range(12)),
            "aliases",
            id="alias-expansion",
        ),
        pytest.param("? [1, 2]\n: 3", "YAML", id="list-as-key"),
        pytest.param("\x00", "YAML", id="null-character"),
    ],
)
def test_invalid_documents_are_refused(tmp_path, text, says, text_snapshot):
    errors = [str(complaint) for complaint in refused(tmp_path, text)]

    assert any(says in error for error in errors), errors
    assert errors == text_snapshot


@pytest.mark.parametrize(
    ("metadata", "says"),
    [
        pytest.param("name: no", "(got 'False')", id="boolean-name"),
        pytest.param("name: 12", "(got '12')", id="numeric-name"),
        pytest.param("name: a, annotations: {version: 1.10}", "annotations.version:", id="numeric-annotation"),
        pytest.param("name: a}\nspec: {validators: {replicas: '4'}", "(got '4')", id="quoted-integer"),
        pytest.param("name: a}\nspec: {consensus: {faultModel: crash}", "Byzantine or Crash", id="lower-case-choice"),
        pytest.param("name: a}\nspec: {validators: {template: {storage: {size: 10 GB}}}", "10G", id="size-unit"),
    ],
)
def test_the_error_for_a_misspelled_value_suggests_the_correct_form(tmp_path, metadata, says, text_snapshot):
    text = f"apiVersion: agentworld.dev/v1alpha1\nkind: World\nmetadata: {{{metadata}}}\n"
    error = "; ".join(map(str, refused(tmp_path, text)))
    assert says in error
    assert error == text_snapshot


def test_a_directory_without_manifests_is_refused(tmp_path, text_snapshot):
    with pytest.raises(RefusedManifests, match="agentworld init") as caught:
        read_manifests([tmp_path])
    assert str(caught.value) == text_snapshot


def test_a_huge_file_is_refused_before_it_is_parsed(tmp_path):
    assert "larger than" in str(refused(tmp_path, "#" * (4 * 1024 * 1024 + 1))[0])


def test_yaml_timestamps_stay_strings(tmp_path):
    path = tmp_path / "key.yaml"
    path.write_text(
        "apiVersion: agentworld.dev/v1alpha1\nkind: MembershipKey\nmetadata: {name: k}\n"
        f"spec: {{world: w, validator: v, revoked: [{{keyId: {'0' * 31}a, at: 2026-01-01T00:00:00Z}}]}}\n"
    )

    assert read_manifests([path]).manifests[0].manifest["spec"]["revoked"][0]["at"] == "2026-01-01T00:00:00Z"


def test_a_file_that_is_not_a_manifest_causes_one_error(tmp_path, text_snapshot):
    (tmp_path / "package.json").write_text('{"name": "game", "version": "1.0.0", "kind": "reducer"}')
    with pytest.raises(RefusedManifests) as refused:
        read_manifests([tmp_path])
    (problem,) = refused.value.complaints
    assert "package.json" in str(problem)
    assert str(problem) == text_snapshot


def test_only_referenced_secrets_are_read_and_their_values_are_never_shown(tmp_path, text_snapshot):
    sinks = [{"webhook": {"url": "https://x.example", "secretRef": {"name": name}}} for name in ("pager", "typed")]
    world = {"apiVersion": "agentworld.dev/v1alpha1", "kind": "World", "metadata": {"name": "aurora"}}
    store = {"bucket": "worlds", "secretRef": {"name": "s3"}}
    spec = {"spec": {"revocation": {"delivery": {"sinks": sinks}}, "storage": {"objectStore": store}}}

    def secret(name: str, **entries: object) -> dict[str, object]:
        return {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, **entries}

    def read(*secrets: dict[str, object]) -> ManifestSet:
        (tmp_path / "world.json").write_text(json.dumps({"kind": "List", "items": [world | spec, *secrets]}))
        return read_manifests([tmp_path])

    encoded = secret("pager", data={"token": "c2VzYW1l", "other": "eA=="})
    keys = secret("s3", stringData={"accessKeyId": "id", "secretAccessKey": "key", "token": "x"})
    reading = read(encoded, secret("typed", stringData={"token": "open"}), secret("tls", data={"token": "eA=="}), keys)
    assert reading.secrets == {
        "pager_token": b"sesame",
        "typed_token": b"open",
        "s3_accessKeyId": b"id",
        "s3_secretAccessKey": b"key",
    }
    assert "sesame" not in repr(reading)
    (notice,) = reading.notices
    assert "Secret tls " in notice
    assert notice == text_snapshot
    for wrong in ({"data": {"token": "sesame!"}}, {"stringData": {"token": 815}}, {"data": "sesame!"}):
        with pytest.raises(RefusedManifests) as caught:
            read(secret("pager", **wrong))
        assert "Secret pager" in str(caught.value)
        assert not any(value in str(caught.value) for value in ("sesame", "815"))
