"""Find the agent that a player token names, under a node's current access policy."""

from __future__ import annotations

from collections.abc import Callable

from agentworld_core.access import INVALID_TOKEN, PlayerRules, token_digest
from agentworld_core.bounded_dict import BoundedDict
from agentworld_core.errors import NotAvailable, Unauthenticated
from agentworld_core.manifests.access_spec import IssuerSpec
from agentworld_core.player_claims import (
    CLOCK_SKEW_MS,
    PlayerGrant,
    canonical_issuer,
    check_required_claims,
    check_verified_claims,
    read_grant,
)
from agentworld_node.players.account_log import AccountLog
from agentworld_node.players.issuer_keys import MIN_FETCH_INTERVAL_MS, IssuerKeys
from agentworld_node.players.signatures import (
    SigningKey,
    UnverifiedToken,
    parse_token,
    ticket_signing_key,
    verify_token,
)

MAX_CACHED_TOKENS = 32_768


class UnknownSigningKey(Unauthenticated):
    """No cached key of the issuer has signed the token. The caller may refresh the keys and try again."""

    issuer = ""


def issuer_unavailable_error() -> NotAvailable:
    """Build the error for a token that may be valid, but whose key cannot be fetched. Clients retry after it."""
    return NotAvailable(
        "the token cannot be verified, because the gateway cannot fetch the signing keys of its issuer",
        remedy="try again later. The World's condition AccessApplied has the cause",
        retry_after_ms=MIN_FETCH_INTERVAL_MS,
    )


class PlayerVerifier:
    """Verifies player tokens. It remembers the valid ones, because each new connection presents its token again."""

    def __init__(self, issuer_keys: IssuerKeys):
        self._issuer_keys = issuer_keys
        self._account_log = AccountLog()
        self._rules: PlayerRules | None = None
        self._ticket_keys: tuple[SigningKey, ...] = ()
        self._verified: BoundedDict[str, tuple[PlayerGrant, str]] = BoundedDict(max_size=MAX_CACHED_TOKENS)

    def identify(
        self, rules: PlayerRules, token: str, *, now_ms: int, check: Callable[[PlayerGrant], None] = lambda _grant: None
    ) -> str:
        """Return the agent ID of a token. Raise Unauthenticated or Unauthorized if the token is not accepted.

        ``check`` can refuse the grant by raising. It is also called for a remembered token.
        """
        if rules is not self._rules and rules != self._rules:
            self._ticket_keys = (ticket_signing_key(rules.ticket_key),) if rules.ticket_key else ()
            self._verified.clear()
        self._rules = rules
        digest = token_digest(token)
        grant, key_source = self._verified.get(digest, (None, ""))
        if grant is None or not any(key.source == key_source for key in self._keys_for(grant)):
            grant, _ = self._verified[digest] = self._verify(rules, token)
        grant.check_time(now_ms)
        check(grant)
        if grant.account is not None:
            self._account_log.record(grant.account, now_ms=now_ms)
        return grant.agent_id

    def expires_at_ms(self, token: str) -> int:
        """Return the Unix time from which a token that ``identify`` has just accepted is rejected, or else 0."""
        grant, _ = self._verified.get(token_digest(token), (None, ""))
        return 0 if grant is None else grant.expires_at_ms + CLOCK_SKEW_MS

    def _keys_for(self, grant: PlayerGrant) -> tuple[SigningKey, ...]:
        return self._ticket_keys if grant.account is None else self._issuer_keys.keys_of(grant.account.issuer)

    def _verify(self, rules: PlayerRules, text: str) -> tuple[PlayerGrant, str]:
        """Return the grant of a token, and the source of the key that has signed it."""
        token = parse_token(text)
        return self._verify_ticket(rules, token) if token.is_ticket else self._verify_account(rules, token)

    def _verify_ticket(self, rules: PlayerRules, token: UnverifiedToken) -> tuple[PlayerGrant, str]:
        for key in self._ticket_keys:
            claims = verify_token(token, key, issuer=token.issuer, audience=rules.world_name)
            if claims is not None:
                return read_grant(claims), key.source
        raise token.error("is revoked, incomplete, or for another world")

    def _verify_account(self, rules: PlayerRules, token: UnverifiedToken) -> tuple[PlayerGrant, str]:
        entry = _find_issuer(rules, token)
        for key in self._issuer_keys.keys_of(entry.issuer):
            claims = verify_token(token, key, issuer=token.issuer, audience=entry.audience)
            if claims is not None:
                grant = read_grant(claims, entry.id_claim)
                check_required_claims(claims, entry.claims)
                check_verified_claims(claims, [entry.id_claim, *entry.claims])
                return grant, key.source
        error = token.error("is not signed with a key that its issuer publishes")
        unknown = UnknownSigningKey(error.message, remedy=error.remedy, reason=error.reason)
        unknown.issuer = entry.issuer
        raise unknown


def _find_issuer(rules: PlayerRules, token: UnverifiedToken) -> IssuerSpec:
    """Return the settings of the issuer that a token names. Raise Unauthenticated if the World does not accept it."""
    entries = {entry.issuer: entry for entry in rules.all_issuers}
    if not entries:
        remedy = "ask the organizer for a ticket"
        raise Unauthenticated("this world accepts no tokens of an issuer", remedy=remedy, reason=INVALID_TOKEN)
    entry = entries.get(canonical_issuer(token.issuer))
    if entry is None:
        raise token.error(f"is from another issuer: its claim iss must be {' or '.join(entries)}")
    return entry
