"""Follow the remedy that a status names. A remedy is recognized by its words, as a reader would recognize it."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator

from agentworld_core.ids import peer_id_of
from tests.simulation.control.user import NAME, WORLD, ControlPlane, Key, User

KINDS = ("World", "Validator", "MembershipKey", "WorldModule", "AgentKey")
_NAMES = r"([a-z0-9-]+(?:(?:, | and )[a-z0-9-]+)*)"
_COMPLAINTS = {
    ("Paused", "True"),
    ("Degraded", "True"),
    ("Stalled", "True"),
    ("Stalled", "Unknown"),
    ("Reconciling", "True"),
    ("Progressing", "True"),
}

Remedy = Callable[[User, Key, re.Match[str]], object]
REMEDIES: dict[str, Remedy] = {}
"""The action for each phrase, in the order in which they are tried."""


def complaints(plane: ControlPlane) -> Iterator[tuple[Key, str]]:
    """Yield the text of each condition which says that a resource has not converged."""
    for kind in KINDS:
        for name, resource in sorted(plane.resources(kind).items()):
            for item in (resource.get("status") or {}).get("conditions", []):
                is_unready = kind == "World" and item["type"] == "Ready" and item["status"] != "True"
                if (item["type"], item["status"]) in _COMPLAINTS or is_unready or item["reason"] == "Hibernated":
                    yield (kind, name), f"{item['type']} {item['reason']}: {item.get('message', '')}"
    for message in plane.pending_deactivations():
        yield WORLD, f"Event DeactivationPending: {message}"


def follow_remedy(user: User) -> str | None:
    """Carry out the first known remedy in the statuses that changes anything, and return its phrase."""
    texts = list(complaints(user.plane))
    # A held rollout is no fault, but it can be the cause of one.
    texts += [(WORLD, user.plane.condition(WORLD, "Progressing").get("message", ""))] if texts else []
    # A remedy that has not helped five times waits for the others, since the statuses may name several causes.
    for phrase, remedy in sorted(REMEDIES.items(), key=lambda item: user.remedies[item[0]] >= 5):
        for key, text in texts:
            for match in re.finditer(phrase, text):
                before = len(user.notes)
                remedy(user, key, match)
                if any(not note.startswith("refused") for note in user.notes[before:]):
                    user.remedies[phrase] += 1
                    return phrase
    return None


def remedy(phrase: str) -> Callable[[Remedy], Remedy]:
    return lambda action: REMEDIES.setdefault(phrase, action)


def _names(text: str) -> list[str]:
    return re.split(", | and ", text)


def _spec(user: User, key: Key) -> dict:
    return user.plane.resources(key[0]).get(key[1], {}).get("spec", {})


@remedy(r"spec\.(paused) is set to false|set spec\.(hibernated) to false")
def resume(user: User, _key: Key, match: re.Match[str]) -> None:
    user.edit(WORLD, {match[1] or match[2]: None})


@remedy(r"agentworld\.dev/adopt=(\S+)")
def adopt(user: User, _key: Key, match: re.Match[str]) -> None:
    if match[1] not in user.plane.resources("World")[NAME]["metadata"].get("annotations", {}).values():
        user.annotate(WORLD, "agentworld.dev/adopt", match[1])


@remedy(r"""refers to a MembershipKey that does not exist.*?["']([a-z-]+)["'].*?create it with purpose Governance""")
def create_governance_key(user: User, _key: Key, match: re.Match[str]) -> None:
    key = ("MembershipKey", match[1])
    if key in user.last_applied:  # otherwise the name is a typo
        user.commit({key: user.last_applied[key]})


@remedy(r"leaves the world without validators.*?set it to 1 or more")
def add_validator(user: User, _key: Key, _match: re.Match[str]) -> None:
    user.edit(WORLD, {"validators": {"replicas": user.spec["validators"]["replicas"] + 1}})


@remedy(r"ImagePullFailed.*?spec\.image")
def correct_image(user: User, _key: Key, _match: re.Match[str]) -> None:
    user.edit(WORLD, {"image": None})


@remedy(r"Do not sign it\. Delete it.*?(directory-\d+\.cbor)")
def discard_draft(user: User, _key: Key, match: re.Match[str]) -> None:
    user.notes.append(f"delete the draft {match[1]}")
    user.plane.replace_draft(match[1], None)


@remedy(r"agentworld governance sign")
def sign(user: User, _key: Key, _match: re.Match[str]) -> None:
    user.sign()


@remedy(r"increment spec\.generation of the governance key")
def rotate_governance(user: User, _key: Key, _match: re.Match[str]) -> None:
    keys = user.plane.resources("MembershipKey")
    revoked = [entry["keyId"] for key in keys.values() for entry in key["spec"].get("revoked", [])]
    for name, key in keys.items():
        rows = (key.get("status") or {}).get("keys") or [{}]
        if key["spec"].get("purpose") == "Governance" and rows[-1].get("keyId") in revoked:
            _rotate(user, ("MembershipKey", name))


@remedy(r"store a new key in this Secret|Increment spec\.generation to rotate")
def supply_key(user: User, key: Key, _match: re.Match[str]) -> None:
    if key[0] == "MembershipKey":
        _rotate(user, key)


@remedy(r"generation \d+ of (\S+) needs a new key.*?publicKey to the public key of a new key pair")
def replace_offline_key(user: User, _key: Key, match: re.Match[str]) -> None:
    _rotate(user, ("MembershipKey", match[1]))


def _rotate(user: User, key: Key) -> None:
    """Rotate a key, unless the World's status names a cause for which no key can be created."""
    is_refused = "the API server rejected" in user.plane.condition(WORLD, "Degraded").get("message", "")
    if is_refused or user.plane.condition(WORLD, "Ready").get("reason") == "InvalidSpec":
        return
    spec, signer = _spec(user, key), user.generate_key()
    change = {"generation": spec.get("generation", 1) + 1}
    if "publicKey" in spec:
        change["publicKey"] = signer.public_key.hex()
    if "secretRef" in spec:
        change["secretRef"] = {"name": f"key-{len(user.signers)}"}
        user.plane.store("Secret", change["secretRef"]["name"], {"private.pem": signer.pem().decode()})
    user.edit(key, change)


@remedy(r"To force the removal, annotate the World")
def force_removal(user: User, _key: Key, _match: re.Match[str]) -> None:
    user.annotate(WORLD, "agentworld.dev/force-remove", "true")


@remedy(rf"but {_NAMES} (?:is|are) unreachable or not in sync; bring (?:it|them) back first")
@remedy(rf"keep {_NAMES}, or force the removal")
@remedy(rf"rules: {_NAMES} must first support protocol version \d+\. Start any stopped validators")
@remedy(rf"while spec\.suspend stops {_NAMES}")
@remedy(rf"Set spec\.suspend to false for {_NAMES}")
@remedy(rf"Add {_NAMES} to the manifests again")
def bring_back(user: User, _key: Key, match: re.Match[str]) -> None:
    for name in _names(match[1]):
        _bring_back(user, name)


@remedy(r"know (\S+) as (\w+), .*?if you have edited spec\.identity of Validator \1, revert that edit")
def revert_identity(user: User, _key: Key, match: re.Match[str]) -> None:
    for number, signer in enumerate(user.signers.values(), 1):
        if peer_id_of(signer.public_key) == match[2]:
            user.edit(("Validator", match[1]), {"identity": {"secretRef": {"name": f"identity-{number}"}}})
            return
    user.edit(("Validator", match[1]), {"identity": None})


@remedy(r"has been replaced, and may have leaked.*?current identity of (\S+) or a new one, or remove the field")
def generate_identity(user: User, _key: Key, match: re.Match[str]) -> None:
    user.edit(("Validator", match[1]), {"identity": None})


@remedy(r"NotInUse.*?If another MembershipKey has replaced it, delete it")
def delete_key(user: User, key: Key, _match: re.Match[str]) -> None:
    if key in user.git:
        user.commit({key: None})
    else:
        user.delete(key)


def _bring_back(user: User, name: str) -> None:
    key, number = ("Validator", name), name.removeprefix(f"{NAME}-")
    if number.isdigit() and int(number) >= user.spec["validators"]["replicas"]:
        user.edit(WORLD, {"validators": {"replicas": int(number) + 1}})
    elif not number.isdigit() and not _spec(user, key):
        user.commit({key: user.last_applied[key]})
    if _spec(user, key).get("suspend") or _spec(user, key).get("drain"):
        user.edit(key, {"suspend": None, "drain": None})


@remedy(r"a rolling update is pending for .*updateStrategy")
def release_rollout(user: User, _key: Key, _match: re.Match[str]) -> None:
    user.edit(WORLD, {"updateStrategy": None})


@remedy(r"ApprovalPending.*?approval")
def approve(user: User, key: Key, _match: re.Match[str]) -> None:
    user.edit(key, {"approval": None})


@remedy(r"a key holder runs|agentworld proposal \S+ .*--key")
def approve_as_holders(user: User, key: Key, _match: re.Match[str]) -> None:
    if _spec(user, key).get("approval"):  # the simulated holders act through the operator, which would stop there
        user.edit(key, {"approval": None})
    user.notes.append("the key holders approve the proposals")
    user.plane.approve_proposals(user.signers.values())
