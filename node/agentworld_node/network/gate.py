"""The state that a network needs to enforce a PeerAdmission: the rule, this node's proofs, and a log of refusals."""

from __future__ import annotations

import logging

from agentworld_core.bounded_dict import BoundedDict
from agentworld_core.peer_admission import PeerAdmission
from agentworld_node.network.frames import FrameError
from agentworld_node.network.handlers import Counters

logger = logging.getLogger(__name__)

MAX_PROOFS_BYTES = 256
# A refused node redials every few seconds, and a stranger can use a new identity each time. The log therefore has a
# limit for each peer and a limit for all of them together.
PEER_LOG_INTERVAL_SECONDS = 3600.0
LOG_INTERVAL_SECONDS = 60.0
MAX_LINES_PER_INTERVAL = 10
_MAX_LOGGED_PEERS = 1024


class Gate:
    """Holds the current admission rule of the node ``own_id``, and counts and logs the peers that it refuses."""

    def __init__(self, own_id: str, counters: Counters):
        self.admission = PeerAdmission()
        self.proofs: tuple[str, ...] = ()
        """This node's pass, or else its proofs of the current internal key and of the previous one.

        Nodes receive a replaced key at different times. With both proofs, a gateway that receives it early stays
        connected to the validators that still have the old key. A validator with a pass has no room for them, and its
        own party's nodes admit it by its id.
        """
        self._key_proofs: tuple[str, ...] = ()
        self._own_id = own_id
        self._counters = counters
        self._logged_at = BoundedDict[str, float](max_size=_MAX_LOGGED_PEERS)
        self._interval_start = float("-inf")
        self._lines_in_interval = 0

    def update(self, admission: PeerAdmission) -> None:
        """Replace the admission rule, and add a proof if the internal key is new."""
        self.admission = admission
        if admission.policy is not None:
            proof = admission.policy.key.node_proof(self._own_id)
            self._key_proofs = tuple(dict.fromkeys((proof, *self._key_proofs)))[:2]
        self.proofs = (admission.own_pass,) if admission.own_pass else self._key_proofs

    def record_refusal(self, peer_id: str, host: str, *, now: float) -> None:
        """Count a connection that was refused or closed because its peer is not admitted, and log it within limits."""
        self._counters.add("connections_refused")
        if now - self._interval_start >= LOG_INTERVAL_SECONDS:
            self._interval_start, self._lines_in_interval = now, 0
        is_repeated = now - self._logged_at.get(peer_id, float("-inf")) < PEER_LOG_INTERVAL_SECONDS
        if is_repeated or self._lines_in_interval >= MAX_LINES_PER_INTERVAL:
            return
        self._logged_at[peer_id] = now
        self._lines_in_interval += 1
        logger.warning(
            "refused peer %s at %s, because spec.network.peers is Members; to admit it, add its id to"
            " spec.network.allowedPeers",
            peer_id,
            host or "an unknown address",
        )


def parse_proofs(body: bytes) -> tuple[str, ...]:
    """Parse the body of a PROOFS frame. Raise FrameError if it is too long."""
    if len(body) > MAX_PROOFS_BYTES:
        raise FrameError(f"the list of proofs is too large ({len(body)} bytes)")
    return tuple(body.decode("ascii", "replace").split()[:2])
