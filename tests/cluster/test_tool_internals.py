"""Unit tests of the cluster tool's modules. They do not start a cluster."""

import ipaddress
import itertools
import os
import signal
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from cryptography import x509

from localcluster import base_image, cli, images, pki, slots
from localcluster import node as nodes
from localcluster.commands import ClusterError, uninterrupted, wait_until
from localcluster.node import Node, run_in_parallel
from localcluster.processes import Processes, live_processes, stat_of
from localcluster.settings import MAX_NODES, Addresses, folders


def networks(addresses: Addresses) -> list[ipaddress.IPv4Network]:
    texts = (addresses.node_network, addresses.pod_network, addresses.service_network)
    return [ipaddress.IPv4Network(text) for text in texts]


def test_slots_share_no_port_device_or_address():
    every = [Addresses(slot) for slot in range(slots.SLOTS)]
    ports = [port for addresses in every for port in addresses.ports.values()]
    assert len(set(ports)) == len(ports)
    for one, two in itertools.combinations([network for addresses in every for network in networks(addresses)], 2):
        assert not one.overlaps(two)
    names = [addresses.bridge for addresses in every]
    names += [addresses.veth(node) for addresses in every for node in range(1, MAX_NODES + 1)]
    assert len(set(names)) == len(names)
    assert max(len(name) for name in names) <= 15  # the kernel's limit for interface names


def test_addresses_of_a_slot_lie_in_its_networks():
    addresses = Addresses(3)
    nodes, pods, services = networks(addresses)
    for node in range(1, MAX_NODES + 1):
        assert ipaddress.IPv4Address(addresses.node_ip(node)) in nodes
        assert ipaddress.IPv4Network(addresses.pod_cidr(node)).subnet_of(pods)
    assert ipaddress.IPv4Address(addresses.host_ip) in nodes
    assert {ipaddress.IPv4Address(ip) in services for ip in (addresses.dns_ip, addresses.kubernetes_ip)} == {True}


def test_slot_is_not_free_if_an_existing_route_overlaps_its_network():
    addresses = Addresses(slots.SLOTS - 1)
    assert not slots.is_free(addresses, [ipaddress.IPv4Network("10.0.0.0/8")])


def test_cluster_keeps_its_slot_until_its_state_is_deleted(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(slots, "_routes", list)
    monkeypatch.setattr(slots, "is_free", lambda addresses, routes: addresses.slot != 1)
    one, two, three = folders("one"), folders("two"), folders("three")
    assert [slots.claim(each).slot for each in (one, two, one)] == [0, 2, 0]
    (one.state / "slot").unlink()
    assert slots.claim(three).slot == 0


@pytest.mark.parametrize("name", ["", "-a", "a-", "A", "a/b", "..", "a" * 33, "a.b"])
def test_names_that_are_unsafe_for_directories_and_cgroups_are_rejected(name):
    with pytest.raises(ClusterError, match="name"):
        folders(name)


@pytest.mark.parametrize(
    ("image", "completed"),
    [
        ("agent-world/node", "localhost/agent-world/node:latest"),
        ("node:dev", "localhost/node:dev"),
        ("localhost/a/b:1", "localhost/a/b:1"),
        ("example.org:5000/a", "example.org:5000/a:latest"),
    ],
)
def test_image_references_get_a_default_registry_and_tag(image, completed):
    assert images.reference(image) == completed


def test_the_base_image_follows_the_dockerfile():
    base = base_image.parse_base("# A comment\nARG BASE=python:3.16-slim-trixie\n")
    assert base.name == "localhost/agent-world/base:3.16-trixie"
    with pytest.raises(ClusterError, match="ARG BASE=python:VERSION"):
        base_image.parse_base("ARG BASE=python:alpine\n")


def test_a_base_image_needs_micromamba(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(ClusterError, match="install micromamba"):
        base_image.assemble(base_image.Base(debian="bookworm", python="3.15"), tmp_path)


def test_arguments_after_kubectl_or_helm_are_passed_through():
    words = ["--name", "x", "kubectl", "-n", "kube-system", "--name", "get"]
    assert cli._split(words) == (["--name", "x", "kubectl"], ["-n", "kube-system", "--name", "get"])
    assert cli._split(["logs", "kubectl"]) == (["logs", "kubectl"], [])
    assert cli._split(["--name", "kubectl", "helm", "list"]) == (["--name", "kubectl", "helm"], ["list"])


@pytest.fixture
def processes(tmp_path: Path) -> Iterator[Processes]:
    made = Processes(pids=tmp_path / "pids", logs=tmp_path / "log", path=os.environ["PATH"])
    yield made
    made.stop(made.names(), seconds=0)


def test_stop_terminates_a_process_and_deletes_its_record(processes):
    pid = processes.spawn("one", ["sleep", "60"])
    assert processes.alive("one")
    processes.stop(["one"], seconds=5)
    assert stat_of(pid) is None
    assert processes.names() == []


def test_stop_unrecorded_kills_only_the_clusters_stray_processes(processes):
    kept = processes.spawn("kept", ["bash", "-c", "sleep 60; true"], nested=True)
    with (
        subprocess.Popen(["sleep", "60"], env=processes.environment, start_new_session=True) as stray,
        subprocess.Popen(["sleep", "60"], env=processes.environment) as other,
    ):
        processes.stop_unrecorded()
        assert stray.wait(10) == -signal.SIGKILL
        assert other.wait(10) == -signal.SIGKILL
    with subprocess.Popen(["sleep", "60"]) as stranger:
        processes.stop_unrecorded()
        assert stranger.poll() is None
        stranger.kill()
    inner = stat_of(kept)
    assert inner is not None
    assert stat_of(inner.parent) is not None, "it would have another parent, which is not ours, if its own were gone"
    assert inner.parent == inner.session


def test_a_process_that_ignores_sigterm_is_killed(processes):
    pid = processes.spawn("deaf", ["bash", "-c", "trap '' TERM; echo ready; while :; do sleep 60; done"])
    wait_until(lambda: processes.tail("deaf") == "ready", what="the trap")
    processes.stop(["deaf"], seconds=0)
    assert stat_of(pid) is None


def test_a_process_is_frozen_thawed_and_killed_by_its_name(processes):
    pid = processes.spawn("one", ["sleep", "60"])

    def comes_to(states: str) -> None:
        wait_until(lambda: _state(pid) in states, what=f"a state of {states}")

    processes.signal("one", signal.SIGSTOP)
    comes_to("T")
    processes.signal("one", signal.SIGCONT)
    comes_to("SR")
    processes.signal("one", signal.SIGKILL)
    comes_to("-")
    with pytest.raises(ClusterError, match="one is not running; known components: one"):
        processes.signal("one", signal.SIGCONT)


def _state(pid: int) -> str:
    stat = stat_of(pid)
    return "-" if stat is None else stat.state


@pytest.fixture
def stranger() -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(["sleep", "60"], start_new_session=True) as process:
        yield process
        process.kill()


def test_process_that_reuses_a_recorded_pid_is_not_stopped(processes, stranger):
    processes.record("mine", stranger.pid)
    path = processes.pids / "mine"
    pid, start, boot = path.read_text().split()
    for forged in (f"{pid} {int(start) - 1} {boot}", f"{pid} {start} another-boot"):
        path.write_text(forged)
        assert not processes.alive("mine")
        processes.stop(["mine"], seconds=0)
        assert not path.exists()
        assert stranger.poll() is None


def test_stop_kills_the_children_of_a_dead_session_leader(processes):
    leader = processes.spawn("tree", ["bash", "-c", "sleep 60 & echo forked; wait"])
    wait_until(lambda: processes.tail("tree") == "forked", what="the child")
    os.kill(leader, 9)
    wait_until(lambda: not processes.alive("tree"), what="the leader to end")
    assert [pid for pid, stat in live_processes() if stat.session == leader]
    processes.stop(["tree"], seconds=0)
    assert [pid for pid, stat in live_processes() if stat.session == leader] == []


def test_process_that_exits_immediately_is_reported_with_its_output(processes):
    def start_and_ask() -> None:
        # On a busy machine, spawn itself may notice the exit and raise.
        processes.spawn("brief", ["bash", "-c", "echo no such luck; exec sleep 0"])
        wait_until(lambda: not processes.alive("brief"), what="its end")
        processes.pid("brief")

    with pytest.raises(ClusterError, match="no such luck"):
        start_and_ask()


def test_deleted_lock_file_is_recreated_on_the_next_acquisition(tmp_path):
    path = tmp_path / "lock"
    with slots.locked(path, waiting_for="nobody"):
        path.unlink()
        with slots.locked(path, waiting_for="nobody"):
            assert path.exists()


def test_interrupt_is_deferred_until_the_uninterrupted_block_ends():
    ended: list[str] = []
    with pytest.raises(KeyboardInterrupt):
        interrupted_while_holding(ended)
    assert ended == ["the block"]
    with pytest.raises(KeyboardInterrupt):
        signal.raise_signal(signal.SIGINT)


def interrupted_while_holding(ended: list[str]) -> None:
    with uninterrupted():
        signal.raise_signal(signal.SIGINT)
        ended.append("the block")
    ended.append("what follows")


def test_run_in_parallel_waits_for_its_threads_when_interrupted_while_starting_them(monkeypatch):
    start, given_up, ended = threading.Thread.start, threading.Event(), threading.Event()

    def start_and_interrupt(thread: threading.Thread) -> None:
        start(thread)
        signal.raise_signal(signal.SIGINT)

    def work(_node: Node) -> None:
        given_up.wait(timeout=0.1)  # long enough to expose a caller that does not wait
        if not given_up.is_set():
            ended.set()

    one = Node.__new__(Node)
    monkeypatch.setattr(threading.Thread, "start", start_and_interrupt)
    with pytest.raises(KeyboardInterrupt):
        run_in_parallel([one], work)
    given_up.set()
    assert ended.is_set()


@pytest.mark.parametrize("gone", [True, False])
def test_remove_device_ignores_an_error_only_if_the_device_is_gone(tmp_path, monkeypatch, gone):
    device = tmp_path / "aw0n1"
    device.touch()

    def fails(_command: list[str]) -> None:
        if gone:
            device.unlink()
        raise ClusterError("Cannot find device")

    monkeypatch.setattr(nodes, "DEVICES", tmp_path)
    monkeypatch.setattr(nodes, "run", fails)
    if gone:
        nodes.remove_device("aw0n1")
        nodes.remove_device("never")
    else:
        with pytest.raises(ClusterError):
            nodes.remove_device("aw0n1")


def test_concurrently_created_node_certificates_have_unique_serial_numbers(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    there, addresses = folders("test-a"), Addresses(1)
    pki.create(there, addresses)
    with ThreadPoolExecutor(MAX_NODES) as pool:
        list(pool.map(lambda node: pki.create_node(there, addresses, node), range(1, MAX_NODES + 1)))
    certificates = [x509.load_pem_x509_certificate(path.read_bytes()) for path in there.pki.glob("*.crt")]
    assert len({certificate.serial_number for certificate in certificates}) == len(certificates) > MAX_NODES
    authority = x509.load_pem_x509_certificate((there.pki / "ca.crt").read_bytes())
    for certificate in certificates:
        certificate.verify_directly_issued_by(authority)
