"""Resources that a real API server has stored under the CRDs of each release stay usable under the current CRDs."""

import copy
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from agentworld_core.manifests.resources import parse_manifest
from agentworld_operator.kube import KINDS
from tests.archives import extract
from tests.chart.api_server import DEFINITIONS, Answer, ApiServer, api_server
from tests.chart.crd import FILES, ROOT
from tests.chart.toolsets import require, toolset_parameters
from tests.compat.conftest import RELEASE_7, RELEASES
from tests.waiting import wait_until

Object = dict[str, Any]
MERGE_PATCH = "application/merge-patch+json"
APPLY_PATCH = "application/apply-patch+yaml"
TABLE = "application/json;as=Table;g=meta.k8s.io;v=v1"
RETIRED_SPEC = {
    "World": {
        "genesis": {"parameters": {"tax": 3}},
        "revocation": {"autoRevokeMissingKeys": False},
        "storage": {"snapshotChunkBytes": 65536},
    },
    "MembershipKey": {"algorithm": "Ed25519"},
}
RETIRED_STATUS = {
    "Validator": {"lease": "heartbeat"},
    "MembershipKey": {"failures": 1, "nextAttemptTime": "2026-01-01T00:00:00Z"},
}
EDITS = {
    "World": {"paused": True},
    "Validator": {"weight": 3},
    "MembershipKey": {"rotation": {"suspend": True}},
    "WorldModule": {"parameters": {"TAX": 1}},
    "AgentKey": {"banned": True},
}


def accepted(answer: Answer) -> Object:
    assert answer.code in (200, 201), answer.message
    return answer.body


def path_of(obj: Object) -> str:
    return KINDS[obj["kind"]].path(obj["metadata"]["namespace"], obj["metadata"]["name"])


def as_manifest(obj: Object, **parts: Object) -> Object:
    metadata = {name: obj["metadata"][name] for name in ("name", "namespace")}
    return {"apiVersion": obj["apiVersion"], "kind": obj["kind"], "metadata": metadata, **parts}


def merged(base: Object, more: Object) -> Object:
    return base | {
        name: merged(base.get(name, {}), value) if isinstance(value, dict) else value for name, value in more.items()
    }


def contains(whole: Object, part: Object) -> bool:
    return merged(whole, part) == whole


def install_crds(api: ApiServer, source: Path) -> None:
    """Apply the CRDs of a source tree, and wait until they are in effect, which an added column shows."""
    for file in (source / "crds" / name for name in FILES.values()):
        if not file.exists():  # a kind of a later release
            continue
        definition = yaml.load(file.read_text(), Loader=yaml.CSafeLoader)
        column = {"name": f"from {source.name}", "type": "string", "jsonPath": ".kind"}
        definition["spec"]["versions"][0]["additionalPrinterColumns"].append(column)
        accepted(api.apply(f"{DEFINITIONS}/{definition['metadata']['name']}", definition))

        def has_column(kind: str = definition["spec"]["names"]["kind"], name: str = column["name"]) -> bool:
            table = api.call("GET", KINDS[kind].path("default"), accept=TABLE).body
            return name in [item["name"] for item in table.get("columnDefinitions", ())]

        wait_until(has_column, f"{file} is in effect")


def store_examples(api: ApiServer, source: Path, *, retired: Object) -> Iterator[Object]:
    """Store a release's examples with server-side apply, so that their manager owns the retired fields."""
    for file in sorted(source.glob("examples/kubernetes/world*.yaml")):
        namespace = f"{source.name}-{file.stem}"
        accepted(api.call("POST", "/api/v1/namespaces", {"metadata": {"name": namespace}}))
        for example in yaml.safe_load_all(file.read_text()):
            if example and example["kind"] in FILES:
                example["metadata"]["namespace"] = namespace
                spec = merged(example["spec"], retired.get(example["kind"], {}))
                yield accepted(api.apply(path_of(example), as_manifest(example, spec=spec)))


def store_recording(api: ApiServer, folder: Path) -> Iterator[Object]:
    """Store the resources of a recorded World again, with their field managers and their statuses."""
    for recorded in json.loads((folder / "objects.json").read_text())["items"]:
        if (kind := recorded["kind"]) in FILES:
            del recorded["metadata"]["resourceVersion"]
            created = accepted(api.call("POST", KINDS[kind].path("default"), recorded))
            status = recorded["status"] | RETIRED_STATUS.get(kind, {})
            stored = accepted(api.apply(f"{path_of(created)}/status", as_manifest(created, status=status)))
            assert (stored["spec"], stored["status"]) == (recorded["spec"], status)
            yield stored


@pytest.fixture(scope="module", params=toolset_parameters())
def api(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiServer]:
    with api_server(require(request.param, "kube-apiserver", "etcd"), tmp_path_factory.mktemp("api-server")) as server:
        yield server


@pytest.fixture(scope="module")
def stored(api: ApiServer, tmp_path_factory: pytest.TempPathFactory) -> list[Object]:
    """Take the server through all releases to the current CRDs, and return each object as it was stored."""
    folder, objects = tmp_path_factory.mktemp("releases"), []
    for release in RELEASES:
        extract(release / "resources.tar.xz", folder / release.name)
        install_crds(api, folder / release.name)
        has_retired_fields = RELEASES.index(release) <= RELEASES.index(RELEASE_7)
        objects += store_examples(api, folder / release.name, retired=RETIRED_SPEC if has_retired_fields else {})
        if release == RELEASE_7:
            extract(release / "kubernetes.tar.xz", folder)
            objects += store_recording(api, folder)
    install_crds(api, ROOT)
    return objects


def without(document: Object, retired: Object) -> Object:
    """Return a copy of a spec or a status without its retired fields."""
    rest = copy.deepcopy(document)
    for name, value in retired.items():
        if name in ("genesis", "revocation", "storage") and name in rest:
            rest[name] = without(rest[name], value)
        else:
            rest.pop(name, None)
    return rest


@pytest.mark.parametrize("kind", FILES)
def test_stored_resources_are_read_whole_and_accept_every_kind_of_write(api, stored, kind):
    edit = EDITS[kind]
    objects = [obj for obj in stored if obj["kind"] == kind]
    assert objects
    for before in objects:
        path = path_of(before)
        spec = without(before["spec"], RETIRED_SPEC.get(kind, {}))
        status = without(before.get("status", {}), RETIRED_STATUS.get(kind, {}))

        read = accepted(api.call("GET", path))
        assert contains(read["spec"], spec), path
        assert contains(read.get("status", {}), status), path
        assert parse_manifest(read).spec == parse_manifest(before).spec, path

        # Only the first write meets the object as the release has stored it. Dry runs leave it so for the next.
        for part, kept, change in (("spec", spec, edit), ("status", status, {"observedGeneration": 99})):
            target = f"{path}{'/status' if part == 'status' else ''}?dryRun=All"
            applied = as_manifest(before, **{part: merged(kept, change)})
            answers = [
                api.call("PATCH", target, {part: change}, content=MERGE_PATCH),
                api.call("PUT", target, {**read, part: merged(read[part], change)}),
                api.call("PATCH", f"{target}&fieldManager=tests&force=true", applied, content=APPLY_PATCH),
                api.call("PATCH", f"{target}&fieldManager=other&force=true", applied, content=APPLY_PATCH),
            ]
            for answer in answers:
                assert contains(accepted(answer)[part], merged(kept, change)), path
        written = accepted(api.apply(path, as_manifest(before, spec=merged(spec, edit))))
        assert parse_manifest(written).spec == parse_manifest({**before, "spec": merged(spec, edit)}).spec, path
