"""Decide which manifests of a World are active, when some of them are invalid or contradict each other.

The API server checks one resource at a time, and not every rule. The operator therefore refuses an edit itself, and
goes on with the last valid manifest of that resource. An edit can also be the creation or the deletion of a resource.
The edits of all other resources take effect, and so do the ``urgent_edits`` within a refused manifest.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any

from agentworld_control import conditions as reasons
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.fields import InvalidManifest
from agentworld_core.manifests.resources import Resource
from agentworld_core.planning.topology import IMPLIED_LABEL
from agentworld_operator.plan.manifest_checks import MissingInput
from agentworld_operator.plan.urgent_edits import find_urgent_edits
from agentworld_operator.resources.objects import Object, label, name_of
from agentworld_util.text import listing

Key = tuple[str, str]
"""The kind and the name of a resource."""


@dataclass(frozen=True, kw_only=True)
class RefusedEdit:
    """The reason why one resource is not active as the user has written it."""

    key: Key
    errors: tuple[InvalidField, ...]
    is_contradiction: bool
    """Whether the manifest is valid by itself, so that the edit of another resource may still resolve the errors."""
    live: Object | None
    """The stored resource, or None if the refused edit is its deletion."""
    last_valid: Object | None
    """The manifest that is active instead, or None if the resource has never been valid."""

    @property
    def reason(self) -> str:
        """The reason of the conditions that report this edit."""
        lacks_only_inputs = all(isinstance(error, MissingInput) for error in self.errors)
        return reasons.REFERENCE_UNUSABLE if lacks_only_inputs else reasons.INVALID_SPEC

    @property
    def held_fields(self) -> dict[str, Any]:
        """The active value of each field whose edit is not applied, by path. None stands for an unset field."""
        if self.live is None or self.last_valid is None:
            return {}
        return dict(_differences(self.last_valid["spec"], self.live.get("spec"), "spec"))

    @property
    def message(self) -> str:
        """A text that names the refused fields with their remedies, and says what is active."""
        subject, errors = " ".join(self.key), "; ".join(map(str, self.errors))
        if self.last_valid is None and self.live is not None and label(self.live, IMPLIED_LABEL) == "true":
            return f"the edit of {subject} is refused, and the World uses it as generated: {errors}"
        if self.last_valid is None:
            return f"{subject} is refused, and the World runs without it: {errors}"
        if self.live is None:
            return f"{subject} was deleted, but its last valid manifest stays active: {errors}"
        # Texts are left out, because they may hold a credential or the random seed.
        held = [
            f"{path} ({str(value).lower()})" if isinstance(value, int) else path
            for path, value in self.held_fields.items()
        ]
        scope = f" for {listing(held, limit=10)}" if held else ""
        return f"the edit of {subject} is refused, and its last valid manifest stays active{scope}: {errors}"


@dataclass(frozen=True, kw_only=True)
class ActiveManifests:
    """The manifests from which a World runs, their parsed forms, and the edits that are not among them."""

    manifests: Mapping[Key, Object]
    resources: Mapping[Key, Resource]
    refused: tuple[RefusedEdit, ...] = ()


def key_of(manifest: Mapping[str, Any]) -> Key:
    """Return the kind and the name of a manifest."""
    return manifest["kind"], name_of(manifest)


def choose_manifests(
    live: Mapping[Key, Object],
    last_valid: Mapping[Key, Object],
    *,
    parse: Callable[[Object], Resource],
    find_problems: Callable[[Collection[Resource]], Sequence[InvalidField]],
) -> ActiveManifests | None:
    """Return the last valid manifests with all edits that can be accepted, or None if they cannot be used.

    ``parse`` raises InvalidManifest for an invalid resource, and ``find_problems`` returns the contradictions.
    """
    choice = _Choice(parse, find_problems)
    if not choice.try_edits(live):
        return choice.active
    if _is_outdated(last_valid, live):
        return None
    if choice.try_edits({key: _as_live(item, live.get(key)) for key, item in last_valid.items()}):
        return None
    # The World comes last. If its edit contradicts that of another resource, refusing it changes the least.
    keys = sorted({*live, *last_valid}, key=lambda key: (key[0] == "World", key))
    edits = {key: live.get(key) for key in keys if live.get(key) != choice.active.manifests.get(key)}
    invalid = {key: errors for key, raw in edits.items() if raw is not None and (errors := choice.validate(raw))}
    contradictions = choice.accept_consistent({key: raw for key, raw in edits.items() if key not in invalid})
    refused = []
    for key, errors in sorted({**invalid, **contradictions}.items(), key=lambda item: (item[0][0] != "World", item[0])):
        if key in live and key in last_valid:
            choice.accept_urgent(live[key])
        edit = RefusedEdit(
            key=key,
            errors=errors,
            is_contradiction=key in contradictions,
            live=live.get(key),
            last_valid=choice.active.manifests.get(key),
        )
        refused.append(edit)
    return dataclasses.replace(choice.active, refused=tuple(refused))


def _is_outdated(last_valid: Mapping[Key, Object], live: Mapping[Key, Object]) -> bool:
    """Return whether a resource has been active without being recorded. Running without it would remove its key."""
    unrecorded = [raw for key, raw in live.items() if key not in last_valid and label(raw, IMPLIED_LABEL) != "true"]
    return any((raw.get("status") or {}).get("publicKey") for raw in unrecorded)


class _Choice:
    """A set of manifests that takes an edit only if it is valid afterwards."""

    def __init__(
        self,
        parse: Callable[[Object], Resource],
        find_problems: Callable[[Collection[Resource]], Sequence[InvalidField]],
    ):
        self._parse = parse
        self._find_problems = find_problems
        self.active = ActiveManifests(manifests={}, resources={})

    def validate(self, manifest: Object) -> tuple[InvalidField, ...]:
        """Return the errors that a manifest has by itself."""
        try:
            self._parse(manifest)
        except InvalidManifest as error:
            return error.violations
        return ()

    def try_edits(self, edits: Mapping[Key, Object | None]) -> tuple[InvalidField, ...]:
        """Accept these manifests together, or return the errors that prevent it. None deletes a manifest."""
        manifests = {key: raw for key, raw in {**self.active.manifests, **edits}.items() if raw is not None}
        try:
            resources = {
                key: self._parse(raw) if key in edits else self.active.resources[key] for key, raw in manifests.items()
            }
        except InvalidManifest as error:
            return error.violations
        problems = tuple(self._find_problems(resources.values()))
        if not problems:
            self.active = ActiveManifests(manifests=manifests, resources=resources)
        return problems

    def accept_consistent(self, edits: Mapping[Key, Object | None]) -> dict[Key, tuple[InvalidField, ...]]:
        """Accept all edits that contradict nothing, and return the errors of the others."""
        if not self.try_edits(edits):
            return {}
        while True:
            # One edit can make room for another, as a new governance key does for the deletion of the former one.
            errors = {key: found for key, raw in edits.items() if (found := self.try_edits({key: raw}))}
            if len(errors) == len(edits):
                return errors
            edits = {key: edits[key] for key in errors}

    def accept_urgent(self, refused: Object) -> None:
        """Accept the urgent edits of a refused manifest."""
        key = key_of(refused)
        for edit in find_urgent_edits(key[0], self.active.manifests[key]["spec"], refused=refused.get("spec") or {}):
            current = self.active.manifests[key]
            if (spec := edit(current["spec"])) != current["spec"]:
                self.try_edits({key: {**current, "spec": spec}})


def _as_live(last_valid: Object, live: Object | None) -> Object:
    """Return a last valid manifest with the current metadata and status of its resource, if that exists."""
    if live is None:
        return last_valid
    metadata = {field: value for field, value in live["metadata"].items() if field != "deletionTimestamp"}
    if label(live, IMPLIED_LABEL) != label(last_valid, IMPLIED_LABEL):
        metadata["labels"] = last_valid["metadata"].get("labels") or {}
    return {**live, "metadata": metadata, "spec": last_valid["spec"]}


def _differences(old: Any, new: Any, path: str) -> Iterator[tuple[str, Any]]:
    """Yield the path and the old value of each field that differs."""
    if old == new:
        return
    if not (old or new) or not all(item is None or isinstance(item, Mapping) for item in (old, new)):
        yield path, old
        return
    old, new = old or {}, new or {}
    for name in sorted({*old, *new}):
        yield from _differences(old.get(name), new.get(name), f"{path}.{name}")
