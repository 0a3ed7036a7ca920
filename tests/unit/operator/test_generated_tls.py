"""Generated certificates: their names, their renewal over the years, their undoing, and their use by default."""

import contextlib
import datetime
import ipaddress
import json
from typing import Any

import pytest
from cryptography import x509
from cryptography.x509.verification import PolicyBuilder, Store, VerificationError

from agentworld_control.access_certificate import DAY_MS, MIN_OVERLAP_MS
from agentworld_operator.resources.objects import data_of, to_base64
from agentworld_util.certificates import describe_certificate
from agentworld_util.clock import unix_ms
from tests.authority import Authority
from tests.unit.operator.harness import Harness, running
from tests.unit.operator.test_access import APPLIED, TEAM, accepting, condition, entry, policy_of, write_secret

GENERATED = {"tls": {}, "access": {"tokens": [TEAM]}}
HOST = "aurora-gateway.default.svc"
KEY, BUNDLE, TOKEN = ("Secret", "aurora-ca-key"), ("ConfigMap", "aurora-gateway-ca"), ("Secret", "aurora-token-team")


def served(harness: Harness) -> str:
    certificate = policy_of(harness).tls
    assert certificate is not None
    return certificate.chain


def published(harness: Harness) -> str:
    return str(harness.kube.read(*BUNDLE)["data"]["ca.crt"])


def remove(harness: Harness, kind: str, name: str) -> None:
    del harness.kube.objects[kind, "default", name]


def verifies(bundle: str, chain: str, *, now_ms: int, host: str = HOST) -> bool:
    """Return whether a client that follows the profile of the Web PKI accepts a certificate."""
    builder = PolicyBuilder().store(Store(x509.load_pem_x509_certificates(bundle.encode())))
    subject: Any = x509.IPAddress(ipaddress.ip_address(host)) if host[-1].isdigit() else x509.DNSName(host)
    verifier = builder.time(datetime.datetime.fromtimestamp(now_ms / 1000, datetime.UTC)).build_server_verifier(subject)
    with contextlib.suppress(VerificationError):
        return bool(verifier.verify(x509.load_pem_x509_certificate(chain.encode()), []))
    return False


class Client:
    """The oracle: neither the latest bundle nor the one from before a reconcile may fail on any node."""

    def __init__(self, harness: Harness):
        self.harness = harness

    async def step(self, duration_ms: int = 0) -> None:
        harness = self.harness
        before = entry(harness, key="ca.crt")
        harness.now_ms += duration_ms
        await harness.once()
        policies = [policy_of(harness), *(node.access for node in harness.nodes.nodes.values())]
        for chain in {policy.tls.chain for policy in policies if policy and policy.tls}:
            for bundle in {before, entry(harness, key="ca.crt")}:
                assert verifies(bundle, chain, now_ms=harness.now_ms)
            assert describe_certificate(chain).problem(harness.now_ms) is None, "a node would raise an alert"


async def test_pod_needs_one_secret_and_only_the_operator_has_the_key_of_the_ca():
    harness = await running(1, gateway=GENERATED)
    assert [condition(harness), condition(harness, "CertificateValid"), condition(harness, "Ready")] == [APPLIED] * 3
    assert harness.world["access"]["certificate"]["caConfigMapName"] == BUNDLE[1]
    assert entry(harness, key="gateway") == harness.world["endpoints"]["gateway"] == f"https://{HOST}:8080"
    assert entry(harness, key="ca.crt") == published(harness)
    assert verifies(published(harness), served(harness), now_ms=harness.now_ms - DAY_MS // 2)
    secret_line = entry(harness, KEY[1], "newest.pem").partition("PRIVATE KEY-----\n")[2].splitlines()[0]
    for (kind, _, name), item in harness.kube.objects.items():
        content = repr(data_of(item)) if kind == "Secret" else json.dumps(item)
        assert (secret_line in content) == ((kind, name) == KEY)
        assert kind not in ("Pod", "Deployment", "Role") or KEY[1] not in content


async def test_certificate_follows_the_names_without_a_restart():
    harness = await running(1, gateway=GENERATED)
    bundle, restarts = published(harness), [*harness.nodes.restarts]
    exposure = {"hosts": ["a.example", "10.1.2.3"], "ingress": {"host": "b.example"}, "service": {"type": "NodePort"}}
    await harness.edit(gateway=exposure)
    balancer = {"loadBalancer": {"ingress": [{"hostname": "lb.example"}, {"ip": "2001:DB8:0::1"}]}}
    harness.kube.objects["Service", "default", "aurora-gateway"]["status"] = balancer
    await harness.settle()
    inside = ("aurora-gateway", "aurora-observer.default", f"{HOST}.cluster.local", "localhost", "127.0.0.1", "::1")
    for host in (*inside, "a.example", "10.1.2.3", "b.example", "lb.example", "2001:db8::1", "192.0.2.1"):
        assert verifies(bundle, served(harness), now_ms=harness.now_ms, host=host), host
    (tls,) = harness.kube.read("Ingress", "aurora-gateway")["spec"]["tls"]
    assert entry(harness, tls["secretName"], "tls.crt") == served(harness)

    await harness.edit(gateway=dict.fromkeys(exposure))
    assert not {"a.example", "b.example", "192.0.2.1"} & set(describe_certificate(served(harness)).names)
    assert tls["secretName"] not in harness.kube.names("Secret")
    assert (published(harness), harness.nodes.restarts) == (bundle, restarts)


@pytest.mark.parametrize("is_killed", [False, True])
async def test_client_never_fails_in_twenty_years(is_killed):
    harness = await running(1, gateway=GENERATED)
    client, issuers, restarts = Client(harness), set(), [*harness.nodes.restarts]
    for _ in range(73):
        year_old = published(harness)
        harness.now_ms += 100 * DAY_MS
        for _ in range(5 if is_killed else 0):
            harness.kube.kill_at, harness.kube.kill_before = len(harness.kube.writes) + 1, False
            await client.step()
        harness.kube.kill_at = None
        await client.step()
        assert verifies(year_old, served(harness), now_ms=harness.now_ms)
        assert condition(harness, "CertificateValid") == APPLIED
        issuers.add(x509.load_pem_x509_certificate(served(harness).encode()).issuer)
    assert (len(issuers), published(harness).count("BEGIN"), harness.nodes.restarts) == (3, 1, restarts)


@pytest.mark.parametrize("loss", ["key", "damaged key", "bundle", "key and bundle", "policy"])
async def test_client_survives_a_lost_or_damaged_object(loss):
    harness = await running(1, gateway=GENERATED)
    client, first = Client(harness), published(harness)
    if loss == "damaged key":
        harness.kube.objects["Secret", "default", KEY[1]]["data"] = {"newest.pem": to_base64(b"\xff")}
    for word, place in {"key": KEY, "bundle": BUNDLE, "policy": ("Secret", "aurora-access")}.items():
        if word in loss and loss != "damaged key":
            remove(harness, *place)
    for duration_ms in (0, 0, DAY_MS, 0, DAY_MS, 0):
        await client.step(duration_ms)
        assert condition(harness, "CertificateValid") == APPLIED
    assert (first in published(harness), published(harness).count("BEGIN")) == ("key" not in loss, 1)


@pytest.mark.parametrize("refused", [KEY, BUNDLE, TOKEN], ids=lambda place: place[1])
async def test_refused_write_is_reported_and_postpones_the_new_ca(refused):
    harness = await running(1, gateway=GENERATED)
    client, first = Client(harness), published(harness)
    harness.kube.forbidden = ["patch {} {}".format(*refused)]
    for days in (2700, *[100] * 8):  # the renewal of the CA is due after 2920 days
        harness.now_ms += days * DAY_MS
        await harness.once()
        assert verifies(first, served(harness), now_ms=harness.now_ms)
    assert condition(harness, "Degraded")[0] == "True"
    harness.kube.forbidden = []
    for duration_ms in (0, 0, 40 * DAY_MS, 0, 2 * DAY_MS, 0):
        await client.step(duration_ms)
    assert first not in published(harness)


async def test_users_object_with_the_name_of_the_ca_is_kept_and_reported():
    harness = await running(1)
    write_secret(harness, KEY[1], {"mine": "yes"})
    await harness.edit(gateway={"tls": {}})
    assert (entry(harness, KEY[1], "mine"), condition(harness, "CertificateValid")[1]) == ("yes", "CertificateUnusable")
    assert not harness.nodes.nodes["aurora-gateway-0"].access.tls.chain, "it must not fall back to plain HTTP"


@pytest.mark.parametrize("days", [400, 3640, 5000])
async def test_world_recovers_from_an_outage_past_the_expiry(days):
    harness = await running(1, gateway=GENERATED)
    await harness.edit(hibernated=True)
    harness.now_ms += days * DAY_MS
    await harness.edit(hibernated=False)
    assert verifies(entry(harness, key="ca.crt"), served(harness), now_ms=harness.now_ms)
    assert condition(harness, "CertificateValid") == APPLIED


async def test_switch_to_a_secret_and_back_and_removal_leave_nothing_behind():
    harness = await running(1, gateway=GENERATED)
    first, authority, today = published(harness), Authority(), (harness.now_ms - unix_ms()) / DAY_MS
    await harness.edit(gateway={"tls": {"secretRef": {"name": "tls"}}})
    assert entry(harness, key="ca.crt") == published(harness) == first, "the Secret is still missing"
    own = authority.issue([HOST], from_day=today - 1, to_day=today + 90)
    write_secret(harness, "tls", {"tls.crt": own.chain, "tls.key": own.private_key, "ca.crt": authority.pem})
    await harness.settle()
    assert (served(harness), entry(harness, key="ca.crt")) == (own.chain, authority.pem)
    assert KEY[1] not in harness.kube.names("Secret")

    await harness.edit(gateway={"tls": {"secretRef": None}})
    both = entry(harness, key="ca.crt")
    assert (served(harness), authority.pem in both) == (own.chain, True)
    harness.now_ms += MIN_OVERLAP_MS
    await harness.settle()
    assert verifies(both, served(harness), now_ms=harness.now_ms)

    await harness.edit(gateway={"tls": None})
    assert set(data_of(harness.kube.read(*TOKEN))) == {"token", "generation", "gateway"}
    assert entry(harness, key="gateway") == f"http://{HOST}:8080"
    assert not {KEY[1], BUNDLE[1]} & {*harness.kube.names("Secret"), *harness.kube.names("ConfigMap")}


@pytest.mark.parametrize(("section", "kind"), [("gateway", "LoadBalancer"), ("observers", "NodePort")])
async def test_exposed_service_has_tls_unless_its_load_balancer_ends_it(section, kind):
    harness = await running(1)
    await harness.edit(**{section: {"replicas": 1, "service": {"type": kind}}})
    assert verifies(published(harness), served(harness), now_ms=harness.now_ms)
    await harness.edit(**{section: {"service": {"loadBalancerEndsTls": True}}})
    assert harness.world["endpoints"]["gateway"].startswith("http://")
    assert (policy_of(harness).tls, KEY[1] in harness.kube.names("Secret")) == (None, False)


@pytest.mark.quick
async def test_invalid_manifest_keeps_the_default_tls_the_names_and_the_address():
    exposure = {"service": {"type": "NodePort", "port": 443}, "ingress": {"host": "a.example"}}
    harness = await running(1, gateway={"access": {"tokens": [TEAM]}, **exposure})
    before = policy_of(harness), harness.kube.names("Secret"), entry(harness, key="gateway")
    harness.kube.objects["World", "default", "aurora"]["spec"]["mempool"] = {"maxActions": 1, "maxPerActor": 2}
    await harness.once()
    assert (policy_of(harness), harness.kube.names("Secret"), entry(harness, key="gateway")) == before
    assert accepting(harness, entry(harness))


async def test_paused_world_can_opt_out_before_any_pod_changes():
    harness = await running(1)
    restarts = [*harness.nodes.restarts]
    await harness.edit(paused=True, gateway={"service": {"type": "NodePort"}})
    assert condition(harness, "Degraded")[0] == "False"
    await harness.edit(paused=False, gateway={"service": {"loadBalancerEndsTls": True}})
    assert (harness.nodes.restarts, KEY[1] in harness.kube.names("Secret")) == (restarts, False)
