"""Read the generations of MembershipKeys from their Secrets. Each rotation of a key adds one generation."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Iterable, Mapping

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.membership.directory import key_entry
from agentworld_core.membership.rotation import KeyRing, RotationProgress
from agentworld_core.messages import KeyEntry
from agentworld_core.signing import Ed25519Signer, key_id_of
from agentworld_operator.decoding import decode_json
from agentworld_operator.plan.files import PRIVATE_KEY
from agentworld_operator.resources.objects import Object, annotation, data_of, label, name_of

KEY_LABEL = "agentworld.dev/membership-key"
SPEC_GENERATION = "agentworld.dev/spec-generation"
"""The annotation with the ``spec.generation`` for which a key was created.

It can be lower than the key's own generation, because scheduled rotations add generations without an edit of the spec.
"""

ROTATION_PROGRESS = "agentworld.dev/rotation-progress"
"""The annotation with the progress of a rotation: since when a generation has been trusted, and since when it signs."""


@dataclass(frozen=True, kw_only=True)
class StoredKey:
    """One generation of a MembershipKey, as stored in the Secret named ``secret``.

    ``signer`` is None if the private key has been destroyed, or is kept outside the cluster.
    """

    secret: str
    entry: KeyEntry
    spec_generation: int
    """The ``spec.generation`` for which this key was created."""
    signer: Ed25519Signer | None = None
    progress: RotationProgress = dataclasses.field(default_factory=RotationProgress)


@dataclass(frozen=True, kw_only=True)
class StoredKeys:
    """All generations of one MembershipKey in ascending order, and the errors of its Secrets that cannot be read."""

    name: str
    keys: tuple[StoredKey, ...] = ()
    problems: tuple[InvalidField, ...] = ()

    @property
    def newest(self) -> StoredKey | None:
        """The generation with the highest number, or None if there is none."""
        return self.keys[-1] if self.keys else None

    @property
    def usable(self) -> tuple[StoredKey, ...]:
        """The generations whose Secret has the private key."""
        return tuple(key for key in self.keys if key.signer is not None)

    def by_id(self, key_id: str) -> StoredKey | None:
        """Return the generation with this key id, or None."""
        return next((key for key in self.keys if key.entry.key_id == key_id), None)

    def ring(self, active_key_id: str) -> KeyRing:
        """Return the public keys and the rotation progress as a ``KeyRing``, which is the input for planning a
        rotation.

        ``active_key_id`` identifies the key that currently signs.
        """
        return KeyRing(
            generations=tuple(key.entry for key in self.keys),
            asked={key.entry.generation: key.spec_generation for key in self.keys},
            active_key_id=active_key_id,
            progress=self.newest.progress if self.newest else RotationProgress(),
        )


def read_keys(names: Iterable[str], secrets: Mapping[str, Object]) -> dict[str, StoredKeys]:
    """Return the generations of the named MembershipKeys, which are found by a label on the World's Secrets."""
    return {
        name: _read_generations(name, [secret for secret in secrets.values() if label(secret, KEY_LABEL) == name])
        for name in names
    }


def read_private_key(secret: Mapping[str, object], entry: str, *, where: str) -> Ed25519Signer:
    """Return the private key in a PEM entry of a Secret.

    Raise InvalidField if the entry is missing or malformed. ``where`` names the Secret in that error.
    """
    data = data_of(secret)
    if entry not in data:
        raise InvalidField(
            f"has no entry {entry}",
            field=where,
            remedy=f"store an Ed25519 private key (PKCS#8 PEM) in the entry {entry}",
        )
    return Ed25519Signer.from_pem(data[entry], field=f"{where}, entry {entry}")


def _read_generations(name: str, secrets: list[Object]) -> StoredKeys:
    keys: list[StoredKey] = []
    problems: list[InvalidField] = []
    for secret in secrets:
        try:
            keys.append(_read_generation(name, secret))
        except InvalidField as error:
            problems.append(error)
    ordered = tuple(sorted(keys, key=lambda item: item.entry.generation))
    return StoredKeys(name=name, keys=ordered, problems=tuple(problems))


def _read_generation(key: str, secret: Object) -> StoredKey:
    """Parse the Secret of one generation. Raise InvalidField if its name or content is inconsistent."""
    where = f"Secret {name_of(secret)}"
    number = name_of(secret).removeprefix(f"{key}-g")
    if not number.isdecimal():
        raise InvalidField(
            "does not have a generation number in its name",
            field=where,
            remedy=(
                f"create a Secret {key}-gN with the same data, where N is the key's generation, and remove the label"
                f" {KEY_LABEL} from this Secret"
            ),
        )
    data = data_of(secret)
    signer: Ed25519Signer | None = None
    if PRIVATE_KEY in data:
        signer = read_private_key(secret, PRIVATE_KEY, where=where)
        public_key = signer.public_key
    else:
        public_key = _read_public_key(data, where)
    stated_key_id = data.get("key-id", b"").decode(errors="replace").strip()
    if stated_key_id != key_id_of(public_key):
        raise InvalidField(
            "contains a key that does not match its key-id entry",
            field=where,
            value=stated_key_id,
            remedy="restore the Secret, or increment spec.generation of the MembershipKey",
        )
    spec_generation = annotation(secret, SPEC_GENERATION)
    return StoredKey(
        secret=name_of(secret),
        entry=key_entry(public_key, int(number)),
        spec_generation=int(spec_generation) if spec_generation.isdecimal() else int(number),
        signer=signer,
        progress=_parse_progress(annotation(secret, ROTATION_PROGRESS)),
    )


def _read_public_key(data: Mapping[str, bytes], where: str) -> bytes:
    try:
        public_key = bytes.fromhex(data.get("public-key", b"").decode(errors="replace"))
    except ValueError:
        public_key = b""
    if len(public_key) != 32:
        raise InvalidField(
            "contains neither a private key nor a public key",
            field=where,
            remedy="restore the Secret, or increment spec.generation of the MembershipKey",
        )
    return public_key


def format_progress(progress: RotationProgress) -> str:
    """Return the progress of a rotation as the JSON value of its annotation."""
    return json.dumps(dataclasses.asdict(progress), sort_keys=True)


def _parse_progress(text: str) -> RotationProgress:
    """Parse the JSON annotation that records when the phases of a key rotation began.

    If it is unreadable, return empty progress, so that the rotation's waiting periods start again.
    """
    try:
        data = decode_json(text)
        return RotationProgress(**data) if isinstance(data, dict) else RotationProgress()
    except ValueError, TypeError:
        return RotationProgress()
