"""Share links: their permissions and lifetime, and access from another host and through a reverse proxy."""

import asyncio
import base64
import contextlib
import hashlib
import json
import os
import re
import shutil
import socket
import ssl
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from yarl import URL

from agentworld_client.agent import connect
from agentworld_client.errors import GatewayUnreachable
from agentworld_client.gateway import GatewayClient
from agentworld_core.access import ROLE_LIMIT_HEADER
from agentworld_node.api.server import OPERATIONS
from agentworld_supervisor.endpoints import find_endpoint
from tests import processes
from tests.integration.blackbox import isolation
from tests.integration.test_typescript_access import FORBID_POST, run
from tests.integration.worlds import CLI, LocalWorld, run_cli, world
from tests.system_packages import provide
from tests.waiting import until

ROOT = Path(__file__).parents[2]
JOIN = ("--agent", "ada", "agent.register", '{"position": [0, 0]}')
ACT_OVER_A_SOCKET = f"""{FORBID_POST}
const ivy = new Agent({{ gateway: "LINK", world: "aurora", id: "ivy", ...(await makeKey()) }});
print((await ivy.act("agent.register", {{ position: [0, 0] }})).ok);
"""
INTERNAL_PATHS = (
    *("/control/", "/livez", "/metrics", "/readyz"),
    *("/v1/audit", "/v1/dead-letters", "/v1/drafts", "/v1/peers", "/v1/providers"),
)


@pytest.fixture(autouse=True)
def on_loopback(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("AGENTWORLD_SHARE_AT", "127.0.0.1")
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "home"))


async def share(local: LocalWorld, *words: str) -> dict[str, str]:
    done = await run_cli("share", "--data", str(local.data), "-o", "json", *words)
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout)["shared"]


async def answer(address: str, method: str = "GET", **more: Any) -> tuple[int, str]:
    """Send a request without verifying the certificate, like a browser after its warning. Return status and body."""
    async with (
        aiohttp.ClientSession() as session,
        session.request(method, URL(address, encoded=True), ssl=False, allow_redirects=False, **more) as response,
    ):
        return response.status, await response.text()


async def check_guest_limits(links: dict[str, str], owner_token: str) -> None:
    """Assert that no route and no header gives a guest more than the role of the link."""
    claims = {ROLE_LIMIT_HEADER: "Submit", "Authorization": f"Bearer {owner_token}"}
    for operation in OPERATIONS:
        path, method = re.sub(r"\{.*\}", "1", operation.path), operation.route.method
        is_internal = path.startswith(INTERNAL_PATHS)
        if is_internal or method != "GET" or path == "/v1/socket":
            assert (await answer(links["look"] + path, method, headers=claims))[0] == 403, path
        if is_internal:
            assert (await answer(links["play"] + path, method, headers=claims))[0] == 403, path
        is_for_players = path.startswith(("/v1/player/", "/v1/socket"))
        if is_internal or (method == "GET" and path.startswith("/v1/") and not is_for_players):
            assert (await answer(links["player"] + path, method, headers=claims))[0] == 403, path
    for path in ("/v1/state/../../metrics", "/v1/state/%2e%2e/%2e%2e/metrics", "/page/..%2Fmetrics", "/x/../metrics"):
        assert (await answer(links["play"] + path))[0] == 404
    async with aiohttp.ClientSession(cookie_jar=aiohttp.DummyCookieJar()) as session:
        for name in ("look", "play"):
            async with session.get(links[name], ssl=False, allow_redirects=False) as response:
                (cookie,) = response.cookies.values()
            assert (response.status, cookie["secure"], cookie["httponly"], cookie["samesite"]) == (
                303,
                True,
                True,
                "Lax",
            )
            # The gateway would reject this token, and this limit, if the proxy forwarded them.
            headers = {"Cookie": f"{cookie.key}={cookie.value}", "Authorization": "Bearer mine", ROLE_LIMIT_HEADER: "x"}
            door = URL(links[name]).origin()
            async with session.get(door / "v1/time", ssl=False, headers=headers) as response:
                time_state = await response.json()
            control = time_state["control"]
            assert not time_state["may_control"]
            assert (response.headers["Agentworld-May"], response.headers["Cache-Control"]) == (name, "no-store")
            assert (await answer(f"{control}/v1/time", "POST", json={}, headers={"Origin": str(door)}))[0] == 403


@pytest.mark.parametrize("gateway", [{}, {"access": {"anonymous": "None"}}], ids=["default", "no tokens"])
async def test_each_link_grants_only_its_permissions_and_other_requests_are_denied(tmp_path, gateway, monkeypatch):
    async with LocalWorld(tmp_path, world(1, gateway=gateway)) as local:
        state = await local.up()
        assert not state.shared
        assert not list(local.data.glob("share.*"))
        said = await run_cli("up", "--share", "--data", str(local.data))
        links = (await local.control().world()).shared
        play, look, door = links["play"], links["look"], str(URL(links["play"]).origin())
        assert {name for name, link in links.items() if link not in said.stdout} == {"look_all", "play_all"}
        assert "█" in said.stdout
        monkeypatch.setenv("AGENTWORLD_GATEWAY", state.gateway)
        assert look in (await run_cli("status")).stdout
        assert {file.stat().st_mode & 0o777 for file in local.data.glob("share.*")} == {0o600}
        shown = await asyncio.to_thread(ssl.get_server_certificate, ("127.0.0.1", URL(door).port))
        assert hashlib.sha256(ssl.PEM_cert_to_DER_cert(shown)).digest().hex(":").upper() == links["fingerprint"]

        for operation in OPERATIONS:
            path, method = re.sub(r"\{.*\}", "1", operation.path), operation.route.method
            for start in (door, f"{door}/invite/wrong", f"{door}/invite/"):
                status, text = await answer(start + path, method)
                assert (status, "invitation link" in text) == (403, True), path
        await check_guest_limits(links, find_endpoint(local.data, "aurora-0", client_port=0).credentials.token)

        refused = await run_cli("submit", "-g", look, *JOIN)
        assert "only allows watching" in refused.stderr
        assert (await run_cli("submit", "-g", play, *JOIN)).returncode == 0
        assert (await run_cli("verify", "--replay", "-g", look)).returncode == 0
        async with connect(links["player"], agent="ada") as ada:  # finds the key that `submit` has stored
            await ada.act("agent.move", to=[3, 4])
            assert (ada.client.is_player, (await ada.view())["position"]) == (True, [3, 4])
        moved = await run_cli("events", "agent.moved", "--agent", "ada", "-g", links["player"])
        assert "[3, 4]" in moved.stdout, moved.stderr
        if shutil.which("node"):
            assert await run(ACT_OVER_A_SOCKET.replace("LINK", links["player"])) == [True]
        other = f"{play.rpartition('.')[0]}.{base64.urlsafe_b64encode(bytes(32)).decode()[:43]}"
        async with GatewayClient(other, patience=0) as client:
            with pytest.raises(GatewayUnreachable, match=r"/invite/….*certificate does not match"):
                await client.status()


async def test_links_survive_a_restart_and_are_revoked_by_renewal(tmp_path, monkeypatch):
    async with LocalWorld(tmp_path, world(1)) as local:
        links = (await local.up("--share")).shared
        await local.down()
        assert not (await local.up()).shared
        monkeypatch.delenv("AGENTWORLD_SHARE_AT")  # the address is stored with the world
        assert json.loads((local.data / "share.json").read_text())["at"] == "127.0.0.1"
        assert await share(local) == links
        stored = json.loads((local.data / "share.json").read_text())
        del stored["player"]  # as an earlier release has written the file
        (local.data / "share.json").write_text(json.dumps(stored))
        renewed = await share(local)
        assert {name for name in links if renewed[name] != links[name]} == {"player"}
        links = renewed
        for words, says in (
            (("--at", "here"), "IPv4 address"),
            (("--at", "127.0.0.1:99999"), "IPv4 address"),
            (("--public", "http://localhost"), "HTTPS address"),
            (("--at", (await local.control().world()).gateway.removeprefix("http://")), "failed to listen"),
        ):
            assert says in (await run_cli("share", "--data", str(local.data), *words)).stderr
        assert (await local.control().world()).shared == links

        async with aiohttp.ClientSession() as session, session.get(f"{links['look']}/v1/events", ssl=False) as stream:
            assert stream.status == 200
            async with session.ws_connect(f"{links['play']}/v1/socket", ssl=False) as actions:
                new = await share(local, "--renew")
                assert (await actions.receive()).type in (aiohttp.WSMsgType.CLOSED, aiohttp.WSMsgType.ERROR)
            with pytest.raises(aiohttp.ClientPayloadError):
                await stream.read()
        assert new["fingerprint"] == links["fingerprint"]
        for name in ("look", "play"):
            assert [(await answer(f"{one[name]}/v1/status"))[0] for one in (links, new)] == [403, 200]
        assert await share(local, "--off") == {}
        with pytest.raises(aiohttp.ClientConnectorError):
            await answer(new["play"])
        for file in local.data.glob("share.*"):
            file.write_text("damaged")
        again = ("share", "--data", str(local.data), "--at", "127.0.0.1")
        assert "agentworld share --renew" in (await run_cli(*again)).stderr
        assert (await run_cli(*again, "--renew")).returncode == 0
        await run_cli("reset", "--yes", "--data", str(local.data))
        assert not list(local.data.glob("share.*"))


async def test_logs_of_a_detached_world_contain_no_share_link_and_no_token(tmp_path):
    data = ("--data", str(tmp_path / "world"))
    try:
        done = await run_cli("up", "--detach", "--share", "--port", "0", *data, "-o", "json")
        assert "/invite/" in json.loads(done.stdout)["shared"]["play"]
    finally:
        await run_cli("down", *data)
    said = "".join(file.read_text() for file in (tmp_path / "world").glob("supervisor.*"))
    assert ("Try next" in said, "/invite/" in said, "█" in said) == (True, False, False)
    token = (tmp_path / "world/tokens/default").read_text().strip()
    assert token not in said + done.stdout + "".join(
        file.read_text() for file in (tmp_path / "world").glob("nodes/*/log")
    )


async def test_dev_share_prints_a_working_link(tmp_path):
    rules = tmp_path / "rules.py"
    rules.write_text('from agentworld import on\n\n\n@on("town.wave")\ndef wave(state, action):\n    return 1\n')
    async with LocalWorld(tmp_path, world(1)) as local:
        words = ("dev", str(rules), "--share", "-g", (await local.up()).gateway, "-o", "json")
        process = await processes.create_subprocess_exec(*CLI, *words, stdout=subprocess.PIPE)
        try:
            links = json.loads(await process.stdout.readline())["shared"]
            assert (await answer(f"{links['look']}/v1/status"))[0] == 200
        finally:
            process.terminate()
            await process.communicate()


def test_browser_on_another_host_joins_moves_and_sends_a_message(tmp_path, monkeypatch):
    if missing := isolation.prepare() or provide({"chromium": "chromium"}):
        pytest.skip(missing)
    monkeypatch.chdir(ROOT)
    assert isolation.run_inside("tests.integration.guest", [str(tmp_path)]) == 0


ON_THIS_MACHINE = "{\nadmin off\nlocal_certs\nskip_install_trust\nauto_https disable_redirects\n}\n"


@contextlib.asynccontextmanager
async def behind_proxy(local: LocalWorld, folder: Path) -> AsyncIterator[dict[str, str]]:
    """Share a world through the manual's Caddyfile on loopback, and yield its links. A stranger must be refused."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        public = f"https://localhost:{free.getsockname()[1]}"
    links = await share(local, "--public", public, "--at", "127.0.0.1")
    recipe = re.search(r"```caddyfile\n(.*?)```", (ROOT / "docs/guides/web-ui.md").read_text(), re.DOTALL)[1]
    recipe = recipe.replace("town.example.org {", f"{public} {{\nbind 127.0.0.1")
    (folder / "Caddyfile").write_text(ON_THIS_MACHINE + recipe.replace("127.0.0.1:8443", links["to"]))
    home = dict.fromkeys(["XDG_CONFIG_HOME", "XDG_DATA_HOME"], str(folder / "home"))
    caddy = await asyncio.create_subprocess_exec("caddy", "run", cwd=folder, env=os.environ | home)
    try:

        async def stranger() -> tuple[int, str] | None:
            assert caddy.returncode is None
            try:
                return await answer(f"{public}/v1/state")
            except aiohttp.ClientConnectionError:
                return None

        assert (await until(stranger, "the proxy answers"))[0] == 403
        yield links
    finally:
        caddy.kill()
        await caddy.wait()


async def test_printed_certificate_is_valid_for_the_current_address(tmp_path):
    async with LocalWorld(tmp_path, world(1)) as local:
        await local.up()
        print_certificate = ("share", "--data", str(local.data), "--certificate")
        assert "not shared" in (await run_cli(*print_certificate)).stderr
        await share(local)
        link = (await share(local, "--at", "127.0.0.3"))["look"]
        certificate = (await run_cli(*print_certificate)).stdout
        assert "PRIVATE" not in certificate
        async with (
            aiohttp.ClientSession() as session,
            session.get(f"{link}/v1/status", ssl=ssl.create_default_context(cadata=certificate)) as response,
        ):
            assert response.status == 200
        async with GatewayClient(str(URL(link).origin()), patience=0) as client:
            with pytest.raises(GatewayUnreachable, match=r"certificate is not trusted.*the whole link"):
                await client.status()
        await local.down()
        await run_cli("reset", "--yes", "--data", str(local.data))
        assert not list(local.data.glob("share.*"))
