"""Read bearer tokens from their Secrets, and plan the creation and rotation of generated tokens.

A rotation takes two steps, because clients read the entry ``token`` as soon as it changes. The new value is first
staged under ``next``. Once all running nodes accept it, it moves to ``token``, and the old value stays under
``previous`` until the overlap ends. Values are always random and never derived from the generation, so that no edit of
the World can bring an old value back.
"""

from __future__ import annotations

import base64
import dataclasses
import re
from collections.abc import Callable, Collection, Mapping

from agentworld_core.access import TokenGrant, token_digest
from agentworld_core.dataclass import dataclass
from agentworld_core.manifests.access_spec import TokenSpec
from agentworld_core.manifests.delivery_spec import SecretEntry
from agentworld_util.clock import parse_time, timestamp
from agentworld_util.secret_files import parse_token

SecretData = Mapping[str, bytes]
"""The decoded entries of a Secret."""

TOKEN_KEY = "token"  # noqa: S105 - the name of an entry, not a secret
PREVIOUS_KEY = "previous"
NEXT_KEY = "next"
GENERATION_KEY = "generation"
"""The entry of a generated Secret that holds the generation of the value under ``token``."""
ROTATED_AT_KEY = "rotatedAt"
"""The entry of a generated Secret that holds the start of the overlap."""
UNPUBLISHED_KEY = "unpublished"
"""The entry that marks a new Secret until the policy lists its token. It tells it from that of a removed token."""
GATEWAY_KEY = "gateway"
CA_KEY = "ca.crt"
"""The entries of a generated Secret with the gateway's address and CAs, so that a client needs no other Secret."""

_FORMAT = "16 to 1024 visible ASCII characters without spaces, such as the output of `openssl rand -hex 32`"


@dataclass(frozen=True, kw_only=True)
class TokenPlan:
    """The accepted values of one token, and the change to its Secret."""

    spec: TokenSpec
    secret_name: str
    grants: tuple[TokenGrant, ...] = ()
    problems: tuple[str, ...] = ()
    write: SecretData | None = dataclasses.field(default=None, repr=False)
    """The complete new entries of a generated Secret, or None if they do not change."""
    generation: int | None = None
    """The generation of the value under ``token`` in a generated Secret."""
    is_staged: bool = False
    """Whether a new value waits under ``next`` for the nodes to accept it."""


def token_secret_name(world_name: str, token_name: str) -> str:
    """Return the name of the Secret that holds a generated token."""
    return f"{world_name}-token-{token_name}"


def previous_entry(reference: SecretEntry) -> SecretEntry:
    """Return the entry that may hold the previous value of a token: ``previous``, or ``KEY-previous`` for another key.

    Each key has its own, because a Secret may hold several tokens, and an old Read token must not get the role Submit.
    """
    key = PREVIOUS_KEY if reference.key == TOKEN_KEY else f"{reference.key}-{PREVIOUS_KEY}"
    return SecretEntry(name=reference.name, key=key)


def read_referenced_token(token: TokenSpec, reference: SecretEntry, data: SecretData | None) -> TokenPlan:
    """Return the grants of a token in a Secret of the user. Without a valid main value, no value is accepted."""
    plan, place = TokenPlan(spec=token, secret_name=reference.name), f"Secret {reference.name}"

    def reject(cause: str) -> TokenPlan:
        return dataclasses.replace(plan, problems=(f"token {token.name} is not accepted, because {cause}",))

    if data is None:
        return reject(f"{place} does not exist. Create it, or remove the token from spec.gateway.access.tokens")
    if reference.key not in data:
        return reject(f"{place} has no entry {reference.key}. Add the entry, or correct secretRef.key")
    value = parse_token(data[reference.key])
    if not value:
        return reject(f"the entry {reference.key} of {place} is not a token. Use {_FORMAT}")
    old_key = previous_entry(reference).key
    previous = parse_token(data.get(old_key, b""))
    if not previous and data.get(old_key, b"").strip():
        problem = f"token {token.name}: the entry {old_key} of {place} is not accepted. Remove it, or use {_FORMAT}"
        plan = dataclasses.replace(plan, problems=(problem,))
    return dataclasses.replace(plan, grants=tuple(_grant(token, item) for item in (value, previous) if item))


def read_generated_token(token: TokenSpec, secret_name: str, data: SecretData, *, now_ms: int) -> TokenPlan:
    """Return the grants for the values in a generated Secret, without changing it."""
    value, staged, previous = (parse_token(data.get(key, b"")) for key in (TOKEN_KEY, NEXT_KEY, PREVIOUS_KEY))
    if not value:
        return TokenPlan(spec=token, secret_name=secret_name)
    grants = [_grant(token, item) for item in (value, staged) if item]
    if previous and now_ms < (end_ms := _overlap_end_ms(token, data)):
        grants.append(_grant(token, previous, expires_at=end_ms))
    return TokenPlan(
        spec=token,
        secret_name=secret_name,
        grants=tuple(grants),
        generation=_read_generation(token, data),
        is_staged=bool(staged),
    )


def plan_generated_token(
    token: TokenSpec,
    secret_name: str,
    stored: SecretData,
    *,
    accepted: Collection[str],
    is_unlisted: bool,
    connection: SecretData,
    now_ms: int,
    random_bytes: Callable[[int], bytes],
) -> TokenPlan:
    """Take the next step in the life of a generated token.

    ``accepted`` has the digests that all nodes accept. ``is_unlisted`` means that a policy exists and lacks the token.
    ``connection`` has the entries ``GATEWAY_KEY`` and ``CA_KEY``, if they apply.
    """
    data, generation = dict(stored), str(token.generation).encode()
    is_rotating = token.generation > _read_generation(token, stored)
    staged = parse_token(stored.get(NEXT_KEY, b""))
    if not parse_token(stored.get(TOKEN_KEY, b"")) or is_revoked(token, stored):
        data = {TOKEN_KEY: _create_value(random_bytes), GENERATION_KEY: generation}
    elif not is_rotating:
        # A lower generation is recorded as well, so that the next increase rotates the token.
        data[GENERATION_KEY] = generation
        data.pop(NEXT_KEY, None)
    elif not staged:
        data[NEXT_KEY] = _create_value(random_bytes)
    elif token_digest(staged) in accepted:
        data = {TOKEN_KEY: stored[NEXT_KEY], PREVIOUS_KEY: stored[TOKEN_KEY], GENERATION_KEY: generation}
    for key in (UNPUBLISHED_KEY, GATEWAY_KEY, CA_KEY):
        data.pop(key, None)
    data |= connection
    if is_unlisted:
        data[UNPUBLISHED_KEY] = b"true"
    if PREVIOUS_KEY in data:
        data.setdefault(ROTATED_AT_KEY, timestamp(now_ms).encode())
    if PREVIOUS_KEY not in data or now_ms >= _overlap_end_ms(token, data):
        data.pop(PREVIOUS_KEY, None)
        data.pop(ROTATED_AT_KEY, None)
    plan = read_generated_token(token, secret_name, data, now_ms=now_ms)
    return plan if data == stored else dataclasses.replace(plan, write=data)


def is_revoked(token: TokenSpec, stored: SecretData) -> bool:
    """Return whether the stored values are rotated without an overlap. Such a revocation waits for no node."""
    return token.overlap_ms == 0 and token.generation > _read_generation(token, stored)


def _grant(token: TokenSpec, value: str, *, expires_at: int = 0) -> TokenGrant:
    return TokenGrant(name=token.name, role=token.role, digest=token_digest(value), expires_at=expires_at)


def _create_value(random_bytes: Callable[[int], bytes]) -> bytes:
    # The prefix lets secret scanners find a leaked token, and keeps a shell from reading the token as an option.
    return b"awt_" + base64.urlsafe_b64encode(random_bytes(32)).rstrip(b"=")


def _read_generation(token: TokenSpec, data: SecretData) -> int:
    """Return the generation of the stored value. A Secret without a valid one counts as up to date."""
    entry = data.get(GENERATION_KEY, b"").strip()
    return int(entry) if re.fullmatch(rb"[1-9][0-9]{0,5}|1000000", entry) else token.generation


def _overlap_end_ms(token: TokenSpec, data: SecretData) -> int:
    """Return the time from which the previous value is rejected, or 0 if the Secret lacks the time of the rotation."""
    rotated_at_ms = parse_time(data.get(ROTATED_AT_KEY, b"").decode(errors="replace").strip())
    return 0 if rotated_at_ms is None else rotated_at_ms + token.overlap_ms
