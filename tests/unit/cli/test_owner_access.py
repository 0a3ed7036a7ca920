"""The choice between the owner's access and a client's access to a local world."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from agentworld_cli import owner_access
from agentworld_cli.local_worlds import LocalWorld
from agentworld_cli.options import DEFAULT_GATEWAY
from agentworld_cli.suggestions import format_command
from agentworld_cli.world_view import web_link
from agentworld_client.access.credentials import find_replacement
from agentworld_supervisor.lockfile import SupervisorLock
from tests.unit.supervisor.fakes import OneMachine, declared, world

pytestmark = pytest.mark.quick


def choose(source: str, **params: object) -> dict[str, object]:
    owner_access.choose_access(
        SimpleNamespace(params=params, get_parameter_source=lambda _: SimpleNamespace(name=source))
    )
    return params


@pytest.mark.real_time
async def test_only_the_owner_of_a_running_world_is_sent_to_its_internal_port(tmp_path, monkeypatch):
    monkeypatch.setenv("AGENTWORLD_DATA", str(tmp_path))
    monkeypatch.setattr(owner_access, "LOOKUP_SECONDS", 1e-9)
    machine = OneMachine(tmp_path, declared(world(1, gateway={"replicas": 0, "access": {}})))
    url, internal = (await machine.once()).gateway, machine.fleet.gateway_endpoint()
    choose("ENVIRONMENT", gateway=url)
    assert find_replacement(url) is None, "another program may have the port of a stopped world"
    lock = SupervisorLock(tmp_path)
    lock.acquire()
    try:
        assert find_replacement(url) == internal
        assert find_replacement(url.replace("127.0.0.1", "example.org")) is None
        choose("COMMANDLINE", gateway=url)
        assert find_replacement(url) is None
        choose("COMMANDLINE", gateway=url, node="aurora-0")
        assert find_replacement(url) == internal
        monkeypatch.setenv("AGENTWORLD_TOKEN_FILE", "token")
        choose("ENVIRONMENT", gateway=url)
        assert find_replacement(url) is None
        choose("COMMANDLINE", gateway="https://borealis.example")
        assert find_replacement(url) == internal, "the token is for another world"
    finally:
        lock.release()


@pytest.mark.real_time
async def test_the_address_and_the_link_of_a_default_world_make_its_owner(tmp_path, monkeypatch):
    monkeypatch.setenv("AGENTWORLD_DATA", str(tmp_path))
    monkeypatch.setattr(owner_access, "LOOKUP_SECONDS", 1e-9)
    machine, lock = OneMachine(tmp_path, declared(world(1))), SupervisorLock(tmp_path)
    state = await machine.once()
    url, link = state.gateway, web_link(state)
    lock.acquire()
    try:
        assert choose("COMMANDLINE", gateway=link) == {"gateway": url}
        assert choose("COMMANDLINE", gateways=[link, f"{link}x"]) == {"gateways": [url, f"{link}x"]}
        assert find_replacement(url) == machine.fleet.gateway_endpoint()
        assert find_replacement(url.replace("127.0.0.1", "127.0.0.2")) is None
        assert format_command("status", gateway=url) == f"agentworld status --gateway {url}"
    finally:
        lock.release()


def test_a_token_holder_reaches_the_default_gateway_with_its_scheme(monkeypatch):
    secure = "https://127.0.0.1:8080"
    monkeypatch.setenv("AGENTWORLD_TOKEN", "a-token-of-the-user")
    monkeypatch.setattr(owner_access, "local_worlds", lambda: [LocalWorld("aurora", Path(), True, secure)])
    assert choose("DEFAULT", gateway=DEFAULT_GATEWAY) == {"gateway": secure}
    assert choose("DEFAULT", gateways=[DEFAULT_GATEWAY]) == {"gateways": [secure]}
    assert choose("COMMANDLINE", gateway=DEFAULT_GATEWAY) == {"gateway": DEFAULT_GATEWAY}
