"""The HTTP client for a supervisor's control endpoint."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any

import aiohttp

from agentworld_core.errors import AgentWorldError, InvalidField, NotAvailable
from agentworld_supervisor.desired import ApplyResult, Outcome
from agentworld_supervisor.lockfile import (
    SupervisorRecord,
)
from agentworld_supervisor.manifests import Complaint, LoadedManifest, RefusedManifests, to_documents
from agentworld_supervisor.share_links import ShareRequest
from agentworld_supervisor.status import WorldState

REQUEST_TIMEOUT_SECONDS = 30.0


class ControlClient:
    """Sends requests to the control endpoint of the running supervisor that ``record`` describes.

    Requests are not retried. An unreachable supervisor raises NotAvailable, and a rejected request raises InvalidField
    or RefusedManifests.
    """

    def __init__(self, record: SupervisorRecord):
        self._record = record

    async def world(self) -> WorldState:
        """Return the current status of the world."""
        return WorldState.from_dict(await self._request("GET", "/v1/world"))

    async def apply(
        self, manifests: Sequence[LoadedManifest], *, dry_run: bool = False, prune: bool = False
    ) -> ApplyResult:
        """Apply manifests to the running world, or only validate them with ``dry_run``, and return the outcome of each.

        With ``prune``, all other WorldModules and AgentKeys are removed. If any manifest is invalid, raise
        RefusedManifests; none is applied then.
        """
        documents = [{"source": source, "manifest": document} for source, document in to_documents(manifests)]
        body = {"documents": documents, "dry_run": dry_run, "prune": prune}
        response = await self._request("POST", "/v1/apply", body)
        return ApplyResult(tuple(Outcome(**item) for item in response["outcomes"]), tuple(response["notices"]))

    async def time(self, request: dict[str, Any]) -> dict[str, Any]:
        """Send a request to pause, step, run or change the speed of the world, and return the resulting time state.

        ``TimeController.change`` describes the request.
        """
        return await self._request("POST", "/v1/time", request)

    async def share(self, request: ShareRequest) -> dict[str, str]:
        """Start, change or stop sharing the world with guests, and return its share links."""
        return await self._request("POST", "/v1/share", dataclasses.asdict(request))

    async def revoke_tokens(self, agent_ids: Sequence[str]) -> int:
        """Revoke the player tokens that these agents have so far, and return the serial of the revocation."""
        return int((await self._request("POST", "/v1/revoke", {"agents": list(agent_ids)}))["serial"])

    async def stop(self, *, skip_takeover: bool = False) -> None:
        """Ask the supervisor to stop all nodes and exit. This returns before the shutdown is complete."""
        await self._request("POST", "/v1/stop?skip_takeover" if skip_takeover else "/v1/stop")

    async def _request(self, method: str, path: str, body: dict[str, Any] | None = None) -> dict[str, Any]:
        headers = {"Authorization": f"Bearer {self._record.token}"}
        timeout = aiohttp.ClientTimeout(total=REQUEST_TIMEOUT_SECONDS)
        url = self._record.url + path
        try:
            async with (
                aiohttp.ClientSession(timeout=timeout, headers=headers) as session,
                session.request(method, url, json=body) as response,
            ):
                document = await response.json()
        except (aiohttp.ClientError, TimeoutError, ValueError) as error:
            raise NotAvailable(f"the supervisor at {self._record.url} is not responding: {error}") from error
        if "error" in document:
            raise _parse_error(document["error"])
        return dict(document)


def _parse_error(fields: dict[str, Any]) -> AgentWorldError:
    """Rebuild an exception from the JSON body of an error response."""
    if "complaints" in fields:
        complaints = [Complaint(item["source"], item["object"], _parse_error(item)) for item in fields["complaints"]]
        return RefusedManifests(complaints)
    return InvalidField(
        str(fields.get("message")), field=fields.get("field"), value=fields.get("value"), remedy=fields.get("remedy")
    )
