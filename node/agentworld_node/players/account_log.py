"""The log lines that tell an organizer the account behind an agent ID, and their parser.

An agent ID is a hash, and the ledger must hold no personal data. The log of the node that accepts a token is therefore
the only record of an account. Players can get text of their own into a log, so the parser computes each ID again.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable, Iterator
from urllib.parse import quote, unquote

from agentworld_core.bounded_dict import BoundedDict
from agentworld_core.player_claims import Account

log = logging.getLogger(__name__)

REPEAT_INTERVAL_MS = 3_600_000
"""An active account is logged again after this time, because logs are rotated."""
MAX_ACCOUNTS = 32_768
"""The number of accounts that are logged within one interval."""
MAX_FIELD_CHARACTERS = 1024
_FIELD = r"([-\w.~%@:/|+]+)"
_LINE = re.compile(f"agent (u-[0-9a-f]{{32}}) is the account {_FIELD}={_FIELD} of {_FIELD}", re.ASCII)


class AccountLog:
    """Logs each account at most once in REPEAT_INTERVAL_MS."""

    def __init__(self) -> None:
        self._logged_at_ms: BoundedDict[str, int] = BoundedDict(max_size=MAX_ACCOUNTS)

    def record(self, account: Account, *, now_ms: int) -> None:
        """Log the account of an accepted token, unless that was done recently."""
        times = self._logged_at_ms
        while times and abs(now_ms - next(iter(times.values()))) >= REPEAT_INTERVAL_MS:
            times.popitem(last=False)
        if account.agent_id in times or len(times) >= times.max_size:
            return
        times[account.agent_id] = now_ms
        fields = (account.claim, account.value, account.issuer)
        claim, value, issuer = (quote(field, safe="@:/|+")[:MAX_FIELD_CHARACTERS] for field in fields)
        log.info("agent %s is the account %s=%s of %s", account.agent_id, claim, value, issuer)


def parse_accounts(lines: Iterable[str]) -> Iterator[Account]:
    """Yield the account of each line that an AccountLog has written."""
    for line in lines:
        if matched := _LINE.search(line):
            agent_id, claim, value, issuer = map(unquote, matched.groups())
            account = Account(issuer=issuer, claim=claim, value=value)
            if account.agent_id == agent_id:
                yield account
