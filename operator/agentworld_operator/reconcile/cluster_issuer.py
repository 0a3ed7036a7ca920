"""The cluster's own issuer of ServiceAccount tokens, as an issuer of player tokens.

The API server serves its signing keys only to authenticated clients, and gateways have no credentials. The operator
therefore reads the keys, and puts them into the access policy of each World that names this issuer.
"""

from __future__ import annotations

import json
import logging

from agentworld_core.access import MAX_KEY_SET_BYTES, PlayerRules
from agentworld_core.manifests.access_spec import DISCOVERY_PATH
from agentworld_operator.errors import KubernetesError
from agentworld_operator.kube import KubernetesApi

log = logging.getLogger(__name__)

KEY_SET_PATH = "/openid/v1/jwks"
REFRESH_INTERVAL_MS = 60_000


class ClusterIssuer:
    """A cache of the cluster's issuer URL and key set, which all Worlds share."""

    def __init__(self) -> None:
        self.url = ""
        """The issuer of the cluster's ServiceAccount tokens, or an empty string while it is unknown."""
        self._key_set = ""
        self._read_at_ms: int | None = None

    @property
    def revision(self) -> int:
        """A number that changes with the issuer and its keys."""
        return hash((self.url, self._key_set))

    async def refresh(self, kube: KubernetesApi, *, now_ms: int) -> None:
        """Read the issuer and its keys, unless that was tried recently. A failure keeps the previous values."""
        if self._read_at_ms is not None and abs(now_ms - self._read_at_ms) < REFRESH_INTERVAL_MS:
            return
        if self._read_at_ms is not None:
            self._read_at_ms = now_ms  # other Worlds need not repeat the requests in the meantime
        try:
            url = json.loads(await kube.read_path(DISCOVERY_PATH))["issuer"]
            key_set = json.dumps(json.loads(await kube.read_path(KEY_SET_PATH)), sort_keys=True)
        except (KubernetesError, ValueError, LookupError, TypeError) as error:
            log.warning("failed to read the signing keys of the cluster's ServiceAccount tokens: %s", error)
        else:
            self.url, self._key_set = url, key_set[:MAX_KEY_SET_BYTES]
        self._read_at_ms = now_ms

    def key_set_of(self, issuer: str, previous: PlayerRules | None) -> str:
        """Return the key set of an issuer if it is the cluster's, and otherwise an empty string.

        Until the first successful read, the keys of the ``previous`` policy stay, so that no agent is locked out.
        """
        if not self.url:
            return previous.key_set_of(issuer) if previous else ""
        return self._key_set if issuer == self.url else ""
