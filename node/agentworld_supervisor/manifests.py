"""Read manifests from files and directories, as ``kubectl apply`` does.

All errors in all files are reported together, each with its file, object, field, value and remedy.

A directory may also contain objects of other APIs, which are meant for Kubernetes. Of these, only the ConfigMaps and
Secrets that a World or a WorldModule refers to are read. Each of the others is skipped with a notice.
"""

from __future__ import annotations

import base64
import dataclasses
import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, ClassVar

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, InvalidField
from agentworld_core.manifests.crd_rules import crd_violations
from agentworld_core.manifests.fields import InvalidManifest
from agentworld_core.manifests.genesis_spec import GenesisSpec
from agentworld_core.manifests.resources import (
    GROUP,
    KINDS,
    Resource,
    World,
    WorldModule,
    parse_manifest,
    without_retired_fields,
)
from agentworld_core.manifests.trust_spec import CA_BUNDLE_FIELD, CA_BUNDLE_FILE
from agentworld_core.planning.artifacts import ARTIFACT_LABEL, ArtifactSource, referenced_config_maps, references_blobs
from agentworld_supervisor.access_secrets import access_entries
from agentworld_supervisor.source_dirs import read_source_dir
from agentworld_supervisor.yaml_documents import read_documents
from agentworld_util.ca_bundle import parse_ca_bundle
from agentworld_util.input_files import STANDARD_INPUT, read_file, source_name
from agentworld_util.own_files import is_system_file

MAX_FILE_BYTES = 4 * 1024 * 1024
MAX_FILES = 1000
RULES_SUFFIXES = (".py", ".wasm")
SUFFIXES = (".yaml", ".yml", ".json")


@dataclass(frozen=True)
class Complaint:
    """One error in the manifests, with the file (``source``) and the object (``subject``) in which it was found."""

    source: str
    subject: str
    error: AgentWorldError

    def as_dict(self) -> dict[str, object]:
        """Return the JSON form: the fields of the error, plus ``source`` and ``object``."""
        return {"source": self.source, "object": self.subject, **self.error.as_dict()}

    def __str__(self) -> str:
        return ": ".join(part for part in (self.source, self.subject, str(self.error)) if part)


class RefusedManifests(AgentWorldError):
    """A set of manifests was rejected, and none of them was applied. ``complaints`` lists all of the errors."""

    code: ClassVar[str] = "invalid_manifest"

    def __init__(self, complaints: Sequence[Complaint]):
        self.complaints = tuple(complaints)
        count = f"{len(self.complaints)} problems" if len(self.complaints) > 1 else "one problem"
        super().__init__(f"nothing was applied because of {count}")

    def as_dict(self) -> dict[str, object]:
        """Return the JSON form of the error, including the list of complaints."""
        return {**super().as_dict(), "complaints": [complaint.as_dict() for complaint in self.complaints]}

    def __str__(self) -> str:
        return "\n  ".join([f"{self.message}:", *map(str, self.complaints)])


@dataclass(frozen=True)
class LoadedManifest:
    """One manifest in its original form and as a parsed resource, with the file that it came from."""

    manifest: dict[str, Any]
    resource: Resource
    source: str = dataclasses.field(compare=False)
    files: Mapping[str, bytes] = dataclasses.field(default_factory=dict, repr=False)
    """For a WorldModule, the entries of the ConfigMap with its source."""

    @property
    def config_map_name(self) -> str:
        """The name of the ConfigMap with a WorldModule's source. It is empty for the other kinds."""
        return self.resource.spec.source.config_map_ref.name if isinstance(self.resource, WorldModule) else ""

    @property
    def identity(self) -> tuple[str, str]:
        """The kind and name of the object."""
        return type(self.resource).__name__, self.resource.name

    def __str__(self) -> str:
        return "{} {}".format(*self.identity)


@dataclass(frozen=True)
class ConfigMap:
    """A ConfigMap among the manifests, which may contain modules for a genesis.

    ``has_label`` is whether it has the label ``agentworld.dev/artifact``. Such a ConfigMap is also searched for files
    that the World refers to by content hash and not by name.
    """

    name: str
    has_label: bool
    source: ArtifactSource


@dataclass(frozen=True)
class ManifestSet:
    """The parsed contents of a set of manifest files.

    ``manifests`` are the agent-world resources, and ``notices`` has a message for each skipped object of another API.
    ``config_maps`` and ``secrets`` are limited to those that a World refers to. ``secrets`` is keyed by the name of the
    file from which the nodes read each entry.
    """

    manifests: tuple[LoadedManifest, ...]
    notices: tuple[str, ...]
    config_maps: tuple[ConfigMap, ...] = ()
    secrets: Mapping[str, bytes] = dataclasses.field(default_factory=dict, repr=False)


def read_manifests(paths: Iterable[Path]) -> ManifestSet:
    """Read and validate the manifests in these files, and in the YAML and JSON files of these directories.

    Raise RefusedManifests with all errors, or if there is no manifest at all.
    """
    complaints: list[Complaint] = []
    documents = _all_documents(paths, complaints)
    if not documents and not complaints:
        remedy = "pass a YAML file that contains a World, or create one with `agentworld init`"
        error = InvalidField("contains no manifests", remedy=remedy)
        raise RefusedManifests([Complaint(", ".join(map(source_name, paths)), "", error)])
    manifest_set = parse_documents(documents, complaints)
    complaints += [
        Complaint(item.source, str(item), problem)
        for item in manifest_set.manifests
        for problem in crd_violations(item.resource, item.manifest)
    ]
    if complaints:
        raise RefusedManifests(complaints)
    return manifest_set


def documents_in(paths: Iterable[Path]) -> list[tuple[str, object]]:
    """Return a (source file, document) pair for each object in these files and directories, without validating it.

    Raise RefusedManifests if a file is missing or is not valid YAML.
    """
    complaints: list[Complaint] = []
    documents = _all_documents(paths, complaints)
    if complaints:
        raise RefusedManifests(complaints)
    return documents


def to_documents(manifests: Sequence[LoadedManifest]) -> list[tuple[str, dict[str, Any]]]:
    """Return the (source file, document) pairs from which ``parse_documents`` rebuilds these manifests.

    They include one ConfigMap for each source of a WorldModule.
    """
    modules = {item.config_map_name: item for item in manifests if item.config_map_name}
    config_maps = [(item.source, _build_config_map(name, item.files)) for name, item in modules.items()]
    return [*((item.source, item.manifest) for item in manifests), *config_maps]


def _build_config_map(name: str, files: Mapping[str, bytes]) -> dict[str, Any]:
    entries = {key: base64.b64encode(content).decode() for key, content in files.items()}
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "binaryData": entries}


def secret_entries(document: object) -> dict[str, bytes]:
    """Return the decoded entries of a Secret's manifest, or an empty dictionary for any other document."""
    if not isinstance(document, dict) or document.get("kind") != "Secret":
        return {}
    return _entries(document, text_field="stringData", base64_field="data")


def ca_bundle_in(document: object, world: World) -> str:
    """Return a World's CA bundle if ``document`` is its ConfigMap, or else an empty string.

    Raise InvalidField if the ConfigMap has no valid bundle.
    """
    entry = world.spec.trust.entry
    if entry is None or not isinstance(document, dict) or _name_of(document) != f"ConfigMap {entry.name}":
        return ""
    entries = _entries(document, text_field="data", base64_field="binaryData")
    return parse_ca_bundle(entries.get(entry.key, b""), f"{CA_BUNDLE_FIELD} (entry {entry.key})")


def parse_documents(documents: Iterable[tuple[str, object]], complaints: Iterable[Complaint] = ()) -> ManifestSet:
    """Parse (source file, document) pairs into manifests, and collect the ConfigMaps and Secrets that they need.

    Raise RefusedManifests if there are errors. Earlier errors can be passed in ``complaints`` to be reported with them.
    """
    all_complaints = list(complaints)
    manifests: dict[tuple[str, str], LoadedManifest] = {}
    foreign: list[tuple[str, Any]] = []
    for source, document in documents:
        if _is_foreign(document):
            foreign.append((source, document))
            continue
        if isinstance(document, dict) and document and not document.keys() & {"apiVersion", "metadata", "spec"}:
            remedy = "pass only the world's manifests with -f, or move unrelated files to another directory"
            all_complaints.append(Complaint(source, "", InvalidField("is not a manifest", remedy=remedy)))
            continue
        try:
            item = LoadedManifest(
                without_retired_fields(document) if isinstance(document, dict) else {}, parse_manifest(document), source
            )
        except InvalidManifest as error:
            all_complaints += [Complaint(source, error.subject, violation) for violation in error.violations]
            continue
        if item.identity in manifests:
            duplicate = InvalidField(
                "is defined twice", value=manifests[item.identity].source, remedy="keep only one definition"
            )
            all_complaints.append(Complaint(source, str(item), duplicate))
        manifests[item.identity] = item
    worlds = [item.resource for item in manifests.values() if isinstance(item.resource, World)]
    secrets, others = _extract_secrets(foreign, worlds, all_complaints)
    items = [_attach_source(item, others, all_complaints) for item in manifests.values()]
    sources = [f"ConfigMap {item.config_map_name}" for item in items if item.config_map_name]
    config_maps, notices = _extract_config_maps(others, worlds, all_complaints, used=sources)
    if all_complaints:
        raise RefusedManifests(all_complaints)
    return ManifestSet(tuple(items), tuple(notices), tuple(config_maps), secrets)


def _attach_source(item: LoadedManifest, foreign: list[tuple[str, Any]], complaints: list[Complaint]) -> LoadedManifest:
    """Return a WorldModule's manifest with its source files, and any other manifest unchanged.

    The files come from a ConfigMap in ``foreign``, or else from a directory. Errors are appended to ``complaints``.
    """
    name, field = item.config_map_name, "spec.source.configMapRef.name"
    if not name:
        return item
    found = [(source, document) for source, document in foreign if _name_of(document) == f"ConfigMap {name}"]
    directory = Path(item.source).parent / name
    if len(found) > 1:
        duplicate = InvalidField("is defined twice", value=found[0][0], remedy="keep only one definition")
        complaints.append(Complaint(found[1][0], f"ConfigMap {name}", duplicate))
    elif found or directory.is_dir():
        try:
            files = read_config_map(found[0][1]).source.files if found else read_source_dir(directory)
            return dataclasses.replace(item, files=files)
        except InvalidField as error:
            complaints.append(Complaint(found[0][0] if found else item.source, f"ConfigMap {name}", error))
    else:
        remedy = f"apply the ConfigMap together with the WorldModule, or put the files into the directory {directory}"
        missing = InvalidField("the ConfigMap was not found", field=field, value=name, remedy=remedy)
        complaints.append(Complaint(item.source, str(item), missing))
    return item


def _extract_secrets(
    foreign: list[tuple[str, Any]], worlds: list[World], complaints: list[Complaint]
) -> tuple[dict[str, bytes], list[tuple[str, Any]]]:
    """Extract the Worlds' Secret entries and CA bundle from ``foreign``, the objects of other Kubernetes APIs.

    Return the entries, keyed by the name of the file from which nodes read each, and the remaining objects. Errors are
    appended to ``complaints``.
    """
    for_access = [entry for world in worlds for entry in access_entries(world.spec)]
    needed = [*(secret for world in worlds for secret in world.spec.secrets), *for_access]
    contents, others = {}, []
    for source, document in foreign:
        referenced = [item for item in needed if _name_of(document) == f"Secret {item.name}"]
        try:
            entries = _entries(document, text_field="stringData", base64_field="data") if referenced else {}
            bundles = [bundle for world in worlds if (bundle := ca_bundle_in(document, world))]
        except InvalidField as error:
            error.value = None  # never show a secret value in an error message
            complaints.append(Complaint(source, _name_of(document), error))
            continue
        # An entry that was removed from the Secret must overwrite the stored one, because its removal revokes a token.
        contents.update({item.file_name: b"" for item in referenced if item in for_access})
        contents.update({item.file_name: entries[item.key] for item in referenced if item.key in entries})
        if bundles:
            contents[CA_BUNDLE_FILE] = bundles[0].encode()
        is_only_bundle = bundles and len(_entries(document, text_field="data", base64_field="binaryData")) == 1
        if not (referenced or is_only_bundle):
            others.append((source, document))
    return contents, others


def _extract_config_maps(
    foreign: list[tuple[str, Any]], worlds: list[World], complaints: list[Complaint], *, used: Sequence[str]
) -> tuple[list[ConfigMap], list[str]]:
    """Extract the ConfigMaps that may hold genesis modules from ``foreign``, the objects of other Kubernetes APIs.

    Return them, and a notice for every other object that is not named in ``used``. Errors are appended to
    ``complaints``.
    """
    specs = [world.spec.genesis for world in worlds]
    config_maps, notices = [], []
    for source, document in foreign:
        if not is_genesis_config_map(document, specs):
            if _name_of(document) not in used:
                notices.append(f"{source}: {_describe_ignored(document)}")
            continue
        try:
            config_maps.append(read_config_map(document))
        except InvalidField as error:
            complaints.append(Complaint(source, _name_of(document), error))
    return config_maps, notices


def _describe_ignored(document: Mapping[str, Any]) -> str:
    if document.get("kind") == "ConfigMap":
        return f"{_name_of(document)} has no effect, because no World or WorldModule in these manifests refers to it"
    if document.get("kind") == "Secret":
        return f"{_name_of(document)} has no effect, because no World in these manifests refers to it"
    return f"{_name_of(document)} is not an agent-world resource and has no effect outside Kubernetes"


def _expand_paths(paths: Iterable[Path], complaints: list[Complaint]) -> Iterator[Path]:
    """Yield the files that the paths name, replacing each directory with the manifest files directly inside it."""
    for path in paths:
        if path == STANDARD_INPUT:
            yield path
        elif path.is_dir():
            files = sorted(item for item in path.iterdir() if item.suffix.lower() in SUFFIXES and item.is_file())
            files = [item for item in files if not is_system_file(item)]
            if len(files) > MAX_FILES:
                error = InvalidField(
                    f"contains more than {MAX_FILES} files", remedy="pass the manifest files individually"
                )
                complaints.append(Complaint(str(path), "", error))
                continue
            yield from files
        elif path.suffix in RULES_SUFFIXES and path.exists():
            error = InvalidField(
                "contains rules, not manifests", remedy=f"use `agentworld dev {shlex.quote(str(path))}`"
            )
            complaints.append(Complaint(str(path), "", error))
        elif path.exists():
            yield path
        else:
            missing = InvalidField("no such file or directory", remedy="check the path passed with -f")
            complaints.append(Complaint(str(path), "", missing))


def _all_documents(paths: Iterable[Path], complaints: list[Complaint]) -> list[tuple[str, object]]:
    return [
        (source_name(path), document)
        for path in _expand_paths(paths, complaints)
        for document in _read_file_documents(path, complaints)
    ]


def _read_file_documents(path: Path, complaints: list[Complaint]) -> list[object]:
    source = source_name(path)
    try:
        documents = read_documents(read_file(path, max_bytes=MAX_FILE_BYTES), field=source)
    except InvalidField as error:
        error.field = None
        complaints.append(Complaint(source, "", error))
        return []
    return [item for document in documents for item in _unwrap_list(document)]


def _unwrap_list(document: object) -> list[object]:
    """Return the items of a document of kind ``List``, or else the document itself as the only item."""
    if isinstance(document, dict) and document.get("kind") == "List" and isinstance(document.get("items"), list):
        return list(document["items"])
    return [document]


def _is_foreign(document: object) -> bool:
    """Return whether a document belongs to another Kubernetes API group.

    A document of one of our kinds, or without an ``apiVersion``, is treated as a faulty manifest of ours instead.
    """
    if not isinstance(document, dict) or document.get("kind") in KINDS:
        return False
    version = document.get("apiVersion")
    return isinstance(version, str) and bool(version) and version.split("/")[0] != GROUP


def _name_of(document: Any) -> str:
    metadata = document.get("metadata")
    name = metadata.get("name") if isinstance(metadata, dict) else None
    return f"{document.get('kind') or 'an object'} {name or ''}".strip()


def is_genesis_config_map(document: Mapping[str, Any], specs: Iterable[GenesisSpec]) -> bool:
    """Return whether a document is a ConfigMap that a genesis spec names, or that may contain one of its blobs."""
    metadata = document.get("metadata")
    if document.get("kind") != "ConfigMap" or not isinstance(metadata, Mapping):
        return False
    has_label = _has_label(metadata)
    return any(
        metadata.get("name") in referenced_config_maps(item) or (has_label and references_blobs(item)) for item in specs
    )


def read_config_map(document: Mapping[str, Any]) -> ConfigMap:
    """Parse the manifest of a ConfigMap with modules or their source. Raise InvalidField for a malformed entry."""
    files = _entries(document, text_field="data", base64_field="binaryData")
    name = str(document["metadata"]["name"])
    return ConfigMap(name, _has_label(document["metadata"]), ArtifactSource(f"ConfigMap {name}", files))


def _entries(document: Mapping[str, Any], *, text_field: str, base64_field: str) -> dict[str, bytes]:
    """Return the entries of a ConfigMap or Secret as bytes, from its plain text field and its base64 field."""
    files: dict[str, bytes] = {}
    for field in (base64_field, text_field):  # as in Kubernetes, plain text wins if both fields have an entry
        values = document.get(field) or {}
        if not isinstance(values, Mapping):
            raise InvalidField("must be a mapping", field=field, value=values)
        for key, value in values.items():
            if not isinstance(value, str):
                raise InvalidField("must be a string", field=f"{field}.{key}", value=value)
            files[str(key)] = value.encode() if field == text_field else _decode_base64(value, f"{field}.{key}")
    return files


def _has_label(metadata: Mapping[str, Any]) -> bool:
    labels = metadata.get("labels")
    return isinstance(labels, Mapping) and labels.get(ARTIFACT_LABEL) == "true"


def _decode_base64(value: str, field: str) -> bytes:
    try:
        return base64.b64decode("".join(value.split()), validate=True)
    except ValueError as error:
        raise InvalidField("is not valid base64", field=field, value=value[:64]) from error
