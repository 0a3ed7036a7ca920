"""The address and the certificate of a world that is shared with `agentworld share`."""

import dataclasses
import datetime
import socket
from types import SimpleNamespace
from unittest.mock import Mock

import psutil
import pytest

from agentworld_cli.output import console
from agentworld_cli.world_view import print_links
from agentworld_core.errors import NotAvailable
from agentworld_supervisor import interfaces
from agentworld_supervisor.interfaces import Interface, best_first
from agentworld_supervisor.share_certificate import server_context
from agentworld_supervisor.status import WorldState

pytestmark = pytest.mark.quick


WIFI = Interface(name="wlp3s0", address="192.168.1.5")
WIRED = Interface(name="eth0", address="192.168.1.6")
VPN = Interface(name="office", address="10.8.0.2", is_point_to_point=True)
DOCKER = Interface(name="docker0", address="172.17.0.1")
NOW = datetime.datetime.now(datetime.UTC)


@pytest.mark.parametrize(
    ("default_routes", "expected"),
    [
        (["office", "wlp3s0"], [WIFI, WIRED, VPN, DOCKER]),
        (["wlp3s0", "eth0"], [WIFI, WIRED, VPN, DOCKER]),
        ([], [WIRED, WIFI, VPN, DOCKER]),
    ],
)
def test_the_local_network_comes_before_a_vpn_and_a_bridge_for_containers(default_routes, expected):
    assert best_first([DOCKER, VPN, WIRED, WIFI], default_routes) == expected


def test_a_lan_bridge_is_not_mistaken_for_a_docker_bridge():
    local, compose = (
        Interface(name="br-lan", address="192.168.1.7"),
        Interface(name="br-0123456789ab", address="172.18.0.1"),
    )
    assert best_first([compose, VPN, local], []) == [local, VPN, compose]


def connect(monkeypatch: pytest.MonkeyPatch, **links: tuple[str, list[str]]) -> None:
    """Give the machine interfaces, each with its flags and its addresses."""

    def describe(address: str) -> SimpleNamespace:
        return SimpleNamespace(family=socket.AF_INET6 if ":" in address else socket.AF_INET, address=address)

    addresses = {name: [*map(describe, texts)] for name, (_, texts) in links.items()}
    states = {name: SimpleNamespace(flags=flags) for name, (flags, _) in links.items() if flags}
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: addresses)
    monkeypatch.setattr(psutil, "net_if_stats", lambda: states)


def test_only_connected_interfaces_with_an_ipv4_address_are_listed(monkeypatch):
    connect(
        monkeypatch,
        lo0=("up,loopback,running", ["127.0.0.1"]),
        office=("up,pointopoint,running", [VPN.address]),
        unplugged=("up,broadcast", ["192.168.2.5"]),
        removed=("", ["192.168.3.5"]),
        awdl0=("up,running", ["fe80::1"]),
        wlp3s0=("up,broadcast,running", ["fe80::2", WIFI.address, "192.168.1.99"]),
    )
    assert interfaces.list_interfaces() == [WIFI, VPN]


def test_a_machine_without_a_network_gets_an_error_with_a_remedy(monkeypatch):
    connect(monkeypatch, lo=("up,loopback,running", ["127.0.0.1"]))
    with pytest.raises(NotAvailable, match="--at ADDRESS"):
        interfaces.default_address()
    monkeypatch.setattr(psutil, "net_if_stats", Mock(side_effect=PermissionError))
    with pytest.raises(NotAvailable, match="--at ADDRESS"):
        interfaces.default_address()


def test_the_links_name_their_interface_and_the_other_addresses(monkeypatch):
    monkeypatch.setattr(interfaces, "list_interfaces", lambda: [WIFI, VPN])
    links = {"play": "https://192.168.1.5:8443/invite/a.b", "fingerprint": "AB"}
    state = WorldState(world="aurora", world_id="aurora", genesis_hash="", gateway="", data="", shared=links)
    with console.capture() as captured:
        print_links(dataclasses.replace(state, may_have_secrets=False))
    assert "192.168.1.5, the address of wlp3s0" in captured.get()
    assert "agentworld share --at 10.8.0.2  # office, a VPN" in captured.get()


def test_each_address_keeps_its_certificate_until_it_expires(tmp_path):
    def fingerprint(host: str, days_later: int = 0) -> bytes:
        return server_context(tmp_path, host, NOW + datetime.timedelta(days=days_later))[1]

    at_home, at_work = fingerprint("192.168.1.5"), fingerprint("10.0.0.7")
    assert at_home != at_work
    assert (fingerprint("192.168.1.5", 799), fingerprint("10.0.0.7", 799)) == (at_home, at_work)
    assert fingerprint("192.168.1.5", 801) != at_home
