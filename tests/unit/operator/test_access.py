"""The access policy of a World: its Secrets and pods, revocations, and the conditions."""

import json
from typing import Any

import pytest

from agentworld_client.access.certificate_checks import NodeIdentityCheck
from agentworld_client.access.credentials import internal_credentials
from agentworld_core.access import AccessPolicy
from agentworld_core.manifests.resources import MAX_WORLD_NAME
from agentworld_operator.errors import KubernetesError
from agentworld_operator.plan.access import exposure_findings, read_policy
from agentworld_operator.resources.objects import data_of, to_base64
from agentworld_util.clock import unix_ms
from tests.authority import Authority
from tests.unit.core.manifests.samples import world
from tests.unit.operator import buckets
from tests.unit.operator.harness import START_MS, Harness, running

DEFAULT = {"name": "default", "role": "Submit"}
TEAM = {"name": "team", "role": "Submit"}
AUDIT = {"name": "audit", "role": "Read", "secretRef": {"name": "mine"}}
VALUE = "a-token-of-the-user"
TLS = {"secretRef": {"name": "tls"}}
EXPOSED = {"replicas": 1, "service": {"type": "NodePort"}}
APPLIED = ("True", "AsExpected")


async def with_team_token() -> Harness:
    return await running(1, gateway={"access": {"tokens": [TEAM]}})


def set_tokens(harness: Harness, *tokens: dict[str, Any]) -> None:
    harness.apply("World", "aurora", gateway={"access": {"tokens": list(tokens)}})


def write_secret(harness: Harness, name: str, entries: dict[str, str]) -> None:
    data = {key: to_base64(value.encode()) for key, value in entries.items()}
    harness.kube.objects.pop(("Secret", "default", name), None)
    harness.put("Secret", name, data=data)


def write_certificate(harness: Harness, *, days_left: float) -> None:
    start_day = (START_MS - unix_ms()) / 86_400_000
    certificate = Authority().issue(from_day=start_day - 80, to_day=start_day + days_left)
    write_secret(harness, "tls", {"tls.crt": certificate.chain, "tls.key": certificate.private_key})


def entry(harness: Harness, secret: str = "aurora-token-team", key: str = "token") -> str:
    return data_of(harness.kube.read("Secret", secret))[key].decode()


def policy_of(harness: Harness) -> AccessPolicy:
    policy = read_policy("aurora", {"aurora-access": harness.kube.read("Secret", "aurora-access")})
    assert policy is not None
    return policy


def accepting(harness: Harness, token: str) -> list[str]:
    """Return the pods whose nodes accept a token."""
    rules = {pod: node.access.clients for pod, node in harness.nodes.nodes.items() if node.access}
    return sorted(pod for pod, item in rules.items() if item and item.find_grant(token, now_ms=harness.now_ms))


def condition(harness: Harness, kind: str = "AccessApplied") -> tuple[str, str]:
    return harness.condition("World", "aurora", kind)


async def test_new_world_starts_closed_and_is_polled_on_the_internal_port():
    harness = await running(1)
    assert [condition(harness), condition(harness, "Ready")] == [APPLIED, APPLIED]
    token = entry(harness, "aurora-token-default")
    assert accepting(harness, token) == sorted(harness.nodes.restarts) == ["aurora-0", "aurora-gateway-0"]
    (container,) = harness.kube.read("Pod", "aurora-0")["spec"]["containers"]
    assert container["args"][3:] == ["--access-file", "/etc/agentworld/access/access.json", "--internal-port", "8081"]
    assert container["readinessProbe"]["httpGet"] == {"path": "/readyz", "port": "internal", "scheme": "HTTPS"}
    row = {**DEFAULT, "secretName": "aurora-token-default", "secretKey": "token", "accepted": True, "generation": 1}
    assert harness.world["access"] == {"peers": "Members", "anonymous": "None", "tokens": [row]}
    await harness.settle()
    validator = next(pod for pod in harness.outcome.pods if pod.name == "aurora-0")
    peer_ids = frozenset([harness.nodes.nodes["aurora-0"].peer_id])
    assert validator.credentials == internal_credentials(policy_of(harness).key, peer_ids)
    assert isinstance(validator.credentials.tls, NodeIdentityCheck)


@pytest.mark.parametrize("is_invalid", [False, True])
async def test_closing_an_opened_world_keeps_the_default_token_and_restarts_no_pod(is_invalid):
    access = {"anonymous": "Submit", "tokens": [DEFAULT, TEAM]}
    harness = await running(1, gateway={"access": access}, network={"peers": "Anyone"})
    token, dropped, restarts = entry(harness, "aurora-token-default"), entry(harness), [*harness.nodes.restarts]
    assert (policy_of(harness).clients.anonymous, policy_of(harness).peers) == ("Submit", "Anyone")
    harness.apply("World", "aurora", gateway={"access": None}, network={"peers": None})
    harness.apply("World", "aurora", validators={"replicas": -1 if is_invalid else 1})
    for _ in range(3):
        await harness.once()
        assert (len(accepting(harness, token)), accepting(harness, dropped)) == (2, [])
        assert policy_of(harness).clients.anonymous == "None"
    await harness.edit(validators={"replicas": 1})
    assert (entry(harness, "aurora-token-default"), harness.nodes.restarts) == (token, restarts)
    assert (condition(harness), policy_of(harness).peers) == (APPLIED, "Members")


async def test_missing_and_expiring_certificates_are_reported():
    harness = await running(1)
    await harness.edit(gateway={"tls": TLS})
    assert condition(harness, "CertificateValid") == ("False", "CertificateUnusable")
    assert condition(harness, "Degraded")[0] == "True"
    write_certificate(harness, days_left=3)
    assert await harness.needs_reconcile()
    await harness.settle()
    assert [condition(harness), condition(harness, "CertificateValid")] == [APPLIED, ("False", "ExpiringSoon")]
    assert [condition(harness, kind)[0] for kind in ("Degraded", "Stalled", "Reconciling")] == ["False"] * 3
    assert len(harness.events("ExpiringSoon")) == 1
    assert harness.world["endpoints"]["gateway"].startswith("https://")
    assert harness.outcome.requeue_seconds == 3600


async def test_rotation_restarts_no_pod_and_sets_a_timer_for_the_overlap():
    harness = await with_team_token()
    old, restarts = entry(harness), [*harness.nodes.restarts]
    set_tokens(harness, {**TEAM, "generation": 2, "overlap": "10m"})
    for _ in range(4):
        await harness.once()
        assert len(accepting(harness, entry(harness))) == len(accepting(harness, old)) == 2
    assert (entry(harness, key="previous"), harness.nodes.restarts) == (old, restarts)
    assert 500 < (harness.outcome.requeue_seconds or 0) < 600
    public = json.dumps([item for key, item in harness.kube.objects.items() if key[0] != "Secret"])
    assert old not in public
    assert entry(harness) not in public


@pytest.mark.parametrize("obstacle", ["hold", "invalid", "invalid world", "failure", "undeletable"])
async def test_revocation_takes_one_reconcile_despite_an_unrelated_problem(obstacle):
    harness = await with_team_token()
    token = entry(harness)
    set_tokens(harness, AUDIT)  # its Secret does not exist
    if obstacle == "hold":
        harness.apply("World", "aurora", updateStrategy={"pause": True}, image={"tag": "next"})
    elif obstacle == "invalid":
        harness.apply("Validator", "extra", world="aurora", weight=-1)
    elif obstacle == "invalid world":
        harness.apply("World", "aurora", validators={"replicas": -1})
    elif obstacle == "undeletable":
        harness.kube.forbidden.append("delete Secret aurora-token-team")
    if obstacle == "failure":
        harness.kube.forbidden.append("status World aurora")
        with pytest.raises(KubernetesError):
            await harness.once()
        harness.nodes.step()
    else:
        await harness.once()
    assert accepting(harness, token) == []


async def test_missing_token_secret_stalls_the_world_until_it_is_created():
    harness = await with_team_token()
    set_tokens(harness, TEAM, AUDIT)
    await harness.passes(8)
    assert [condition(harness), condition(harness, "Stalled")] == [
        ("False", "TokenUnusable"),
        ("True", "TokenUnusable"),
    ]
    assert (condition(harness, "Ready"), len(harness.events("TokenUnusable"))) == (APPLIED, 1)
    write_secret(harness, "mine", {"token": VALUE})
    assert await harness.needs_reconcile()
    await harness.settle()
    assert (condition(harness), len(accepting(harness, VALUE))) == (APPLIED, 2)


async def test_pod_is_annotated_again_while_its_node_reports_an_old_policy():
    harness = await with_team_token()
    token, harness.nodes.stale_mounts = entry(harness), ["aurora-gateway-0"]
    set_tokens(harness)
    await harness.once()
    await harness.once()
    assert (condition(harness), harness.outcome.requeue_seconds) == (("False", "AccessPending"), 2)
    harness.nodes.stale_mounts = []
    await harness.once()
    assert accepting(harness, token) == []


async def test_silent_node_and_pause_are_never_reported_as_applied():
    harness = await with_team_token()
    harness.nodes.unreachable = ["aurora-gateway-0"]
    await harness.once()
    assert condition(harness) == ("Unknown", "NodesUnreachable")
    harness.apply("World", "aurora", paused=True, gateway={"access": {"tokens": []}})
    await harness.once()
    assert [condition(harness), condition(harness, "Reconciling")] == [("False", "Paused"), ("True", "Paused")]
    assert harness.world["access"]["tokens"][0]["name"] == "team"


@pytest.mark.parametrize("lost", [["internal"], ["access"], ["internal", "access"], ["token-team"]])
async def test_deleted_secrets_are_generated_again(lost):
    harness = await with_team_token()
    key, token = entry(harness, "aurora-internal", "key"), entry(harness)
    for name in lost:
        harness.kube.remove("Secret", f"aurora-{name}")
    await harness.settle()
    assert (condition(harness), len(accepting(harness, entry(harness)))) == (APPLIED, 2)
    assert (entry(harness, "aurora-internal", "key") == key) == (len(lost) == 1)
    assert bool(accepting(harness, token)) == (lost != ["token-team"])


async def test_foreign_token_secret_is_neither_used_nor_changed_and_blocks_no_pod():
    harness = await with_team_token()
    write_secret(harness, "aurora-token-other", {"token": VALUE})
    set_tokens(harness, TEAM, {"name": "other", "role": "Submit"})
    harness.kube.remove("Pod", "aurora-0")
    await harness.settle()
    assert (entry(harness, "aurora-token-other"), accepting(harness, VALUE)) == (VALUE, [])
    assert (condition(harness), len(accepting(harness, entry(harness)))) == (("False", "TokenUnusable"), 2)


async def test_retained_world_keeps_its_tokens_but_not_the_copy_of_the_private_key():
    harness = await with_team_token()
    token, uid = entry(harness), harness.kube.read("World", "aurora")["metadata"]["uid"]
    harness.kube.remove("World", "aurora")
    remaining = {"aurora-access", "aurora-internal", "aurora-token-team"} & set(harness.kube.names("Secret"))
    assert remaining == {"aurora-token-team"}
    adopt = {"annotations": {"agentworld.dev/adopt": uid}}
    await harness.edit(adopt, validators={"replicas": 1}, gateway={"access": {"tokens": [TEAM]}})
    assert (condition(harness), len(accepting(harness, token))) == (APPLIED, 2)


@pytest.mark.real_time  # The object store uses its own threads.
async def test_world_that_is_restored_from_a_bucket_starts_closed(monkeypatch):
    before, harness, _, _ = await buckets.lost_world()
    buckets.Buckets(monkeypatch).fill("old", before, ("", 6))
    buckets.apply(harness, identityRef=buckets.IDENTITY)
    set_tokens(harness, TEAM)
    await harness.settle()
    assert [condition(harness), condition(harness, "Ready")] == [APPLIED, APPLIED]
    assert accepting(harness, entry(harness)) == sorted(harness.nodes.nodes)


async def test_operator_that_is_killed_at_any_write_of_a_rotation_never_locks_a_client_out():
    for writes in range(1, 9):
        harness = await with_team_token()
        old = entry(harness)
        set_tokens(harness, {**TEAM, "generation": 2})
        harness.kube.kill_at = len(harness.kube.writes) + writes
        for _ in range(4):
            await harness.once()
            assert len(accepting(harness, entry(harness))) == len(accepting(harness, old)) == 2
        assert entry(harness) != old


@pytest.mark.parametrize(
    ("spec", "reason"),
    [
        ({"gateway": {"service": {"type": "NodePort"}}}, ""),
        ({"gateway": {"ingress": {"host": "aurora.example.com"}}}, "NoTls"),
        ({"gateway": {"ingress": {"host": "aurora.example.com", "tls": {}}}}, ""),
        ({"observers": EXPOSED}, ""),
        ({"observers": EXPOSED, "network": {"peers": "Anyone"}}, "NoAccessControl"),
        ({"observers": EXPOSED, "network": {"peers": "Anyone"}, "gateway": {"access": {"anonymous": "Submit"}}}, ""),
        ({"observers": {**EXPOSED, "replicas": 0}, "network": {"peers": "Anyone"}}, ""),
    ],
)
async def test_exposure_that_defeats_the_tokens_is_only_a_warning(spec, reason):
    harness = await running(1, **spec)
    assert condition(harness, "ExposedUnprotected")[1] == reason
    assert [condition(harness, kind)[0] for kind in ("Ready", "Degraded", "Reconciling")] == ["True", "False", "False"]


@pytest.mark.parametrize(("peers", "reasons"), [("Members", []), ("Anyone", ["NoAccessControl"])])
def test_open_peer_port_of_a_party_is_a_warning(peers, reasons):
    spec = world("aurora", join={}, network={"peers": peers}).spec
    assert [finding.reason for finding in exposure_findings(spec, open_pods=())] == reasons


@pytest.mark.parametrize(("exposure", "count"), [({"join": {}}, 1), ({}, 0)])
def test_a_pod_without_an_access_file_is_a_warning_if_the_world_is_exposed(exposure, count):
    findings = exposure_findings(world("aurora", **exposure).spec, open_pods=["aurora-0"])
    assert ["submit actions at aurora-0" in finding.message for finding in findings] == [True] * count


async def test_longest_world_name_leaves_room_for_the_access_secrets():
    harness = Harness(name := "w" * MAX_WORLD_NAME)
    harness.apply("World", name, validators={"replicas": 1})
    await harness.settle()
    assert harness.condition("World", name, "AccessApplied") == APPLIED
    for secret in (harness.kube.read("Secret", f"{name}-{end}") for end in ("access", "internal", "token-default")):
        assert max(map(len, secret["metadata"]["labels"].values())) <= 63  # the name itself may have 253 characters


async def test_world_whose_peer_port_is_8081_gets_another_internal_port():
    harness = await running(1, network={"port": 8081})
    ports = harness.kube.read("Pod", "aurora-0")["spec"]["containers"][0]["ports"]
    assert {port["name"]: port["containerPort"] for port in ports} == {"p2p": 8081, "http": 8080, "internal": 8082}
    harness.apply("World", "aurora", network={"port": 4001})
    await harness.once()
    rules = harness.kube.read("NetworkPolicy", "aurora-validators")["spec"]["ingress"]
    assert [port["port"] for port in rules[-1]["ports"]] == [8081, 8082]
    await harness.settle()
    assert [condition(harness), condition(harness, "Ready")] == [APPLIED, APPLIED]


@pytest.mark.parametrize("name", ["aurora-access", "aurora-internal"])
async def test_secret_of_the_user_with_a_generated_name_is_kept_and_reported(name):
    harness = Harness()
    write_secret(harness, name, {"token": VALUE})
    before = json.dumps(harness.kube.read("Secret", name))
    await harness.edit(validators={"replicas": 1})
    assert json.dumps(harness.kube.read("Secret", name)) == before
    assert condition(harness, "Degraded") == ("True", "ForeignObject")
    assert name in harness.message("World", "aurora", "Degraded")
    harness.kube.remove("Secret", name)
    await harness.settle()
    assert [condition(harness), condition(harness, "Ready")] == [APPLIED, APPLIED]


async def test_no_validator_is_replaced_while_the_access_secret_is_refused():
    harness = await running(1, gateway={"replicas": 0})
    harness.kube.remove("Secret", "aurora-access")
    harness.kube.forbidden.append("apply Secret aurora-access")
    harness.apply("World", "aurora", image={"tag": "next"})
    await harness.passes(6)
    assert (harness.nodes.restarts, condition(harness)) == (["aurora-0"], ("False", "AccessPending"))
    assert condition(harness, "Degraded") == ("True", "ObjectsRefused")
