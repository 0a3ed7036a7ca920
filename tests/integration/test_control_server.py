"""The supervisor's control server: authentication, and errors for malformed requests."""

import io
import re
import socket
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any, cast

import aiohttp
import pytest

from agentworld_core.errors import AgentWorldError, NotAvailable
from agentworld_supervisor.client import ControlClient
from agentworld_supervisor.control_server import MAX_BODY_BYTES, ControlServer
from agentworld_supervisor.desired import ApplyResult, Outcome
from agentworld_supervisor.lockfile import SupervisorRecord
from agentworld_supervisor.manifests import LoadedManifest, RefusedManifests, parse_documents
from agentworld_supervisor.status import WorldState
from tests.integration.worlds import key, world

STATE = WorldState(world="aurora", world_id="aurora", genesis_hash="ab" * 32, gateway="", data="/data")


class FakeSupervisor:
    def __init__(self) -> None:
        self.state = STATE
        self.applied: list[tuple[list[str], bool]] = []
        self.stopped = False

    def apply(self, given: list[LoadedManifest], *, dry_run: bool, prune: bool) -> ApplyResult:
        self.applied.append(([str(item) for item in given], dry_run))
        return ApplyResult(tuple(Outcome(*item.identity, "created") for item in given), ("look out",))

    def stop(self, *, skip_takeover: bool = False) -> None:
        self.stopped = True


@pytest.fixture
def supervisor() -> FakeSupervisor:
    return FakeSupervisor()


@pytest.fixture
async def record(supervisor: FakeSupervisor) -> AsyncIterator[SupervisorRecord]:
    server = ControlServer(cast("Any", supervisor))
    url = await server.start()
    yield SupervisorRecord(pid=1, url=url, token=server.token, world="aurora", gateway="", version="0")
    await server.stop()


async def test_client_reads_the_state_applies_manifests_and_stops_the_supervisor(record, supervisor):
    client = ControlClient(record)
    assert await client.world() == STATE

    given = parse_documents([("a.yaml", world(4)), ("a.yaml", key())]).manifests
    applied = await client.apply(given, dry_run=True)
    assert [outcome.change for outcome in applied.outcomes] == ["created", "created"]
    assert applied.notices == ("look out",)
    assert supervisor.applied == [(["World aurora", "MembershipKey aurora-0"], True)]
    await client.stop()
    assert supervisor.stopped


@pytest.mark.parametrize("token", ["", "wrong", "tökén"])
async def test_request_without_a_valid_token_is_rejected(record, supervisor, token):
    with pytest.raises(AgentWorldError, match="token is missing"):
        await ControlClient(replace(record, token=token)).stop()
    assert not supervisor.stopped


async def test_manifest_errors_reach_the_client_unchanged(record, supervisor):
    broken = LoadedManifest(
        {**world(4), "spec": {"speed": 9}}, parse_documents([("a.yaml", world(4))]).manifests[0].resource, "a.yaml"
    )

    with pytest.raises(RefusedManifests) as caught:
        await ControlClient(record).apply([broken])
    assert re.search(r"a\.yaml: World aurora: spec\.speed: .*known field", str(caught.value))
    assert supervisor.applied == []


@pytest.mark.parametrize(
    "body",
    [
        b"", b"nonsense", b"[]", b"{}", b"7", b"null", b'{"documents": [1]}', b'{"documents": 7}', b"\xff",
        b"[" * 100_000,
        b'{"documents": [{"source": "a"}]}', b'{"documents": [], "documents": []}', b'{"documents": [NaN]}',
        b'{"documents": [], "dry_run": "yes"}', b'{"documents": [], "dryrun": true}',
    ],
)  # fmt: skip
async def test_malformed_body_is_a_typed_error(record, supervisor, body):
    for kind in ("application/json", "application/json; charset=wat"):
        status, error = await refused(record, "POST", "/v1/apply", data=body, headers={"Content-Type": kind})
        assert (status, error["code"]) == (400, "invalid_field")
        assert error["field"]
    assert supervisor.applied == []


async def refused(record: SupervisorRecord, method: str, path: str, **options: Any) -> tuple[int, dict[str, Any]]:
    headers = {"Authorization": f"Bearer {record.token}", **options.pop("headers", {})}
    async with (
        aiohttp.ClientSession() as session,
        session.request(method, record.url + path, headers=headers, **options) as answer,
    ):
        return answer.status, dict((await answer.json())["error"])


async def test_wrong_paths_methods_and_bodies_are_typed_errors(record):
    status, error = await refused(record, "GET", "/v1/..%2f..%2fetc")
    assert (status, error["code"], error["field"]) == (404, "not_found", "path")
    status, error = await refused(record, "DELETE", "/v1/world")
    assert (status, error["code"], error["remedy"]) == (405, "unsupported", "use GET, HEAD")
    status, error = await refused(record, "POST", "/v1/apply", data=io.BytesIO(bytes(MAX_BODY_BYTES + 1)))
    assert (status, error["code"], error["field"]) == (413, "too_large", "body")
    status, error = await refused(record, "POST", "/v1/apply", data=b"x", headers={"Content-Encoding": "gzip"})
    assert (status, error["code"], error["field"]) == (400, "invalid_field", "body")
    status, error = await refused(record, "GET", "/v1/world", headers={"Authorization": "Bearer \udcff\udcfe"})
    assert (status, error["code"]) == (403, "unauthorized")


async def test_unreachable_supervisor_raises_not_available(record):
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        with pytest.raises(NotAvailable, match=rf"supervisor at {url}\b"):
            await ControlClient(replace(record, url=url)).world()
