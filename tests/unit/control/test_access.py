"""The pure planner of a world's access policy: tokens, their rotation and revocation, and the certificate."""

import json
import secrets
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509 import load_pem_x509_certificate as load_pem

from agentworld_control.access import AccessInputs, AccessPlan, plan_access
from agentworld_control.access_status import access_conditions, access_status
from agentworld_core.access import AccessPolicy, ClientRules, ServerCertificate, TokenGrant, token_digest
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.fields import read_spec
from agentworld_core.manifests.world_spec import WorldSpec
from agentworld_util import certificates
from agentworld_util.clock import unix_ms
from tests.authority import Authority

pytestmark = pytest.mark.quick


DAY_MS = 86_400_000
VALUE, OTHER = "a-token-of-the-user-1", "a-token-of-the-user-2"
TEAM = {"name": "team", "role": "Submit"}
AUDIT = {"name": "audit", "role": "Read", "secretRef": {"name": "mine"}}


class Store:
    """The Secrets and the policy of one world, to which each plan is applied."""

    def __init__(self) -> None:
        self.referenced: dict[str, dict[str, bytes]] = {}
        self.generated: dict[str, dict[str, bytes]] = {}
        self.policy: AccessPolicy | None = None
        self.network: dict[str, Any] = {}
        self.now_ms = unix_ms()

    def apply(self, *tokens: dict[str, Any], tls: bool = False, is_loaded: bool = True, **inputs: Any) -> AccessPlan:
        """Plan and store a World with these tokens. ``is_loaded`` tells whether its node has the last policy."""
        gateway = {"access": {"tokens": list(tokens)}, **({"tls": {"secretRef": {"name": "tls"}}} if tls else {})}
        self.spec = read_spec(WorldSpec, {"worldId": "aurora", "gateway": gateway, "network": self.network})
        planned = AccessInputs(
            world_name="aurora",
            spec=self.spec,
            internal_key="ab" * 32,
            referenced=self.referenced,
            generated=self.generated,
            previous=self.policy,
            revisions={"node": self.policy.revision if self.policy and is_loaded else None},
            **inputs,
        )
        self.plan = plan = plan_access(planned, now_ms=self.now_ms, random_bytes=secrets.token_bytes)
        self.generated = {name: dict(data) for name, data in {**self.generated, **plan.writes}.items()}
        for name in plan.deletes:
            del self.generated[name]
        self.policy = AccessPolicy.from_dict(json.loads(plan.policy.to_json()))
        return plan

    def role_of(self, value: str) -> str | None:
        assert self.policy is not None
        assert self.policy.clients is not None
        grant = self.policy.clients.find_grant(value, now_ms=self.now_ms)
        return None if grant is None else grant.role

    def team(self, key: str = "token") -> str:
        return self.generated["team"][key].decode()

    def reasons(self) -> list[str]:
        revisions = {"node": self.plan.policy.revision}
        return [item.reason for item in access_conditions(self.plan, revisions, now_ms=self.now_ms)]

    def set_certificate(self, certificate: ServerCertificate) -> None:
        self.referenced["tls"] = {"tls.crt": certificate.chain.encode(), "tls.key": certificate.private_key.encode()}


@pytest.fixture
def store() -> Store:
    started = Store()
    started.apply(TEAM)
    return started


def test_generated_token_is_stable_and_appears_in_no_status_or_repr(store):
    before = store.policy
    plan = store.apply(TEAM)
    assert (plan.policy, plan.writes, store.role_of(store.team())) == (before, {}, "Submit")
    public = json.dumps(access_status(store.spec, plan)) + repr(plan)
    assert store.team() not in public + plan.policy.to_json()
    assert token_digest(store.team()) not in public


def test_rotation_publishes_a_value_only_after_all_nodes_accept_it_and_ends_the_overlap(store):
    old, rotated = store.team(), {**TEAM, "generation": 2}
    store.apply(rotated)
    new = store.team("next")
    store.apply(rotated, is_loaded=False)
    assert (store.team(), store.role_of(new), store.reasons()) == (old, "Submit", ["AccessPending"])
    plan = store.apply(rotated)
    assert (store.team(), store.role_of(old), store.reasons()) == (new, "Submit", ["AsExpected"])
    assert plan.due_ms == store.now_ms // 1000 * 1000 + DAY_MS
    store.now_ms += DAY_MS
    assert store.role_of(old) is None, "the overlap ends without the control plane"
    store.apply(rotated)
    assert set(store.generated["team"]) == {"token", "generation"}


@pytest.mark.parametrize("unwritable", [{}, {"team": "is rejected"}])
def test_rotation_without_overlap_waits_for_no_node_and_no_write(store, unwritable):
    old = store.team()
    store.apply({**TEAM, "generation": 2, "overlap": "0s"}, is_loaded=False, unwritable=unwritable)
    assert store.role_of(old) is None


def test_lower_generation_keeps_the_current_value_and_the_next_increase_rotates(store):
    first = store.team()
    store.apply({**TEAM, "generation": 2, "overlap": "0s"})
    second = store.team()
    store.apply(TEAM)
    assert (store.team(), store.role_of(first)) == (second, None)
    store.apply({**TEAM, "generation": 2, "overlap": "0s"})
    assert store.team() not in (first, second)


def test_token_that_is_added_again_gets_a_new_value_even_if_its_secret_survived(store):
    old, leftover = store.team(), dict(store.generated)
    assert store.apply().deletes == ("team",)
    store.generated = leftover
    store.apply(TEAM)
    assert (store.role_of(old), store.role_of(store.team())) == (None, "Submit")


def test_new_token_keeps_its_value_while_the_policy_cannot_be_written():
    store = Store()
    empty = store.apply().policy
    store.apply(TEAM)
    store.policy = empty
    assert store.apply(TEAM).writes == {}


def test_generated_secret_survives_while_a_token_refers_to_it(store):
    store.referenced["aurora-token-team"] = store.generated["team"]
    store.apply({**TEAM, "secretRef": {"name": "aurora-token-team"}})
    assert store.role_of(store.team()) == "Submit"


def test_referenced_token_may_be_pasted_and_has_an_overlap(store):
    store.referenced["mine"] = {"token": f"\ufeff {VALUE}\r\n".encode(), "previous": OTHER.encode()}
    store.apply(AUDIT)
    assert (store.role_of(VALUE), store.role_of(OTHER), store.reasons()) == ("Read", "Read", ["AsExpected"])


@pytest.mark.parametrize("data", [None, {}, {"token": b""}, {"token": b"short"}, {"token": b"\xff" * 20}])
def test_unusable_secret_drops_its_token_and_delays_no_revocation(store, data):
    store.referenced["mine"] = {"token": VALUE.encode()}
    store.apply(TEAM, AUDIT)
    revoked = store.team()
    store.referenced = {} if data is None else {"mine": {**data, "previous": VALUE.encode()}}
    (problem,) = store.apply(AUDIT).problems
    assert (store.role_of(VALUE), store.role_of(revoked), store.reasons()) == (None, None, ["TokenUnusable"])
    assert "Secret mine" in problem


def test_previous_value_in_a_shared_secret_never_gets_the_role_of_the_other_token(store):
    writer = {**TEAM, "secretRef": {"name": "mine", "key": "writer"}}
    store.referenced["mine"] = {"token": b"", "previous": OTHER.encode(), "writer": VALUE.encode()}
    for tokens in ((writer, AUDIT), (writer,)):
        store.apply(*tokens)
        assert (store.role_of(VALUE), store.role_of(OTHER)) == ("Submit", None)
    store.referenced["mine"] = {"writer-previous": OTHER.encode(), "writer": VALUE.encode()}
    store.apply(writer)
    assert store.role_of(OTHER) == "Submit"


def test_value_of_two_tokens_is_reported_and_gets_the_lower_role(store):
    value = store.team()
    store.referenced["mine"] = {"token": value.encode()}
    for _ in range(2):
        (problem,) = store.apply(TEAM, AUDIT).problems
        assert "audit and team have the same value" in problem
        assert (store.team(), store.role_of(value)) == (value, "Read")


@pytest.mark.parametrize(
    ("roles", "accepted"),
    [(["Submit", "Player"], "Player"), (["Player", "Read"], "View"), (["Read", "Submit", "Player"], "View")],
)
def test_value_of_a_player_token_gains_no_right_from_another_token(roles, accepted):
    store = Store()
    store.network = {"peers": "Members"}
    generated = {"name": "team", "role": roles[0]}
    store.apply(generated)
    value = store.team()
    store.referenced["mine"] = {"token": value.encode()}
    for _ in range(2):
        plan = store.apply(generated, *(AUDIT | {"name": role.lower(), "role": role} for role in roles[1:]))
        assert "have the same value" in plan.problems[0]
        assert (store.team(), store.role_of(value), store.policy) == (value, accepted, plan.policy)


def test_access_file_has_the_rules_for_players_in_a_field_of_their_own():
    team, players = (TokenGrant(name="a", role=role, digest=token_digest(role)) for role in ("Submit", "Player"))
    policy = AccessPolicy(internal_key="ab" * 32, clients=ClientRules(anonymous="Player", tokens=(team, players)))
    written = json.loads(policy.to_json())
    assert AccessPolicy.from_dict(written) == policy
    del written["playerClients"]
    assert AccessPolicy.from_dict(written).clients == ClientRules(anonymous="None", tokens=(team,))


@pytest.mark.parametrize(
    ("access", "peers", "field"),
    [
        ({"anonymous": "Player"}, "Anyone", "network.peers"),
        ({"tokens": [TEAM | {"role": "Player"}]}, "Anyone", "network.peers"),
        ({"anonymous": "Read", "tokens": [TEAM | {"role": "Player"}]}, "Members", "anonymous"),
    ],
)
def test_world_that_would_show_its_secrets_to_players_is_rejected(access, peers, field):
    with pytest.raises(InvalidField, match=f"{field}: .*read the whole world"):
        read_spec(WorldSpec, {"worldId": "aurora", "gateway": {"access": access}, "network": {"peers": peers}})


def test_unusable_certificate_is_reported_and_the_last_usable_one_is_kept(store):
    authority = Authority()
    assert (store.apply(tls=True).policy.tls or ServerCertificate(chain="x")).chain == ""
    assert store.reasons() == ["AsExpected", "CertificateUnusable"]
    assert "kubectl" not in store.plan.policy.to_json(), "a local world shows the same remedy"
    good = authority.issue()
    for certificate, reason in [
        (good, "AsExpected"),
        (ServerCertificate(chain=good.chain, private_key=authority.issue().private_key), "CertificateUnusable"),
        (authority.issue(from_day=-9, to_day=-1), "Expired"),
        (authority.issue(from_day=1), "NotYetValid"),
    ]:
        store.set_certificate(certificate)
        tls = store.apply(tls=True).policy.tls
        assert tls is not None
        assert (tls.chain, bool(tls.problem), store.reasons()[1]) == (good.chain, reason != "AsExpected", reason)


def with_chain(certificate: ServerCertificate, *issuers: str) -> ServerCertificate:
    return ServerCertificate(chain=certificate.chain + "".join(issuers), private_key=certificate.private_key)


def test_a_renewal_that_no_client_accepts_does_not_replace_a_working_certificate(store):
    root = Authority()
    current, expired, future = Authority(root), Authority(root, to_day=-1), Authority(root, from_day=1)
    good, deep = with_chain(current.issue(), current.pem), Authority(Authority(root))
    for certificate, reason, cause in [
        (good, "AsExpected", ""),
        (with_chain(expired.issue(), expired.pem), "Expired", "CA certificate CN="),
        (with_chain(future.issue(), future.pem), "NotYetValid", "CA certificate CN="),
        (with_chain(Authority(root).issue(), current.pem), "CertificateUnusable", "lacks the CA certificate"),
        (current.issue(), "CertificateUnusable", "lacks the CA certificate"),
        (with_chain(deep.issue(), deep.pem, root.pem), "CertificateUnusable", "lacks the CA certificate"),
        (root.issue(curve=ec.SECP256K1), "CertificateUnusable", "test connection"),
        (root.issue(usage=x509.OID_CLIENT_AUTH), "CertificateUnusable", "purpose"),
    ]:
        store.set_certificate(certificate)
        tls = store.apply(tls=True).policy.tls
        assert (tls.chain, store.reasons()[1]) == (good.chain, reason)
        assert cause in tls.problem


def test_a_doubtful_chain_is_served_and_reported_if_there_is_no_working_certificate(store):
    """Clients may trust the issuer directly, or have a renewed copy of a CA certificate."""
    root = Authority()
    expired = Authority(root, to_day=-1)
    for certificate, reason in [
        (with_chain(expired.issue(), expired.pem), "Expired"),
        (with_chain(root.issue(), Authority().pem), "CertificateUnusable"),
    ]:
        store.set_certificate(certificate)
        for _ in range(2):
            assert (store.apply(tls=True).policy.tls.chain, store.reasons()[1]) == (certificate.chain, reason)


def test_an_expired_ca_certificate_that_clients_do_not_need_is_ignored(store, monkeypatch):
    root, former_root = Authority(), Authority()
    current = Authority(root)
    monkeypatch.setattr(certificates, "_public_root_names", lambda: {load_pem(root.pem.encode()).subject})
    for unneeded in (current.certify(root, to_day=-1), root.certify(former_root, to_day=-1), Authority(to_day=-1).pem):
        store.set_certificate(with_chain(current.issue(), unneeded, current.pem))
        store.apply(tls=True)
        assert store.reasons()[1] == "AsExpected"


def test_an_intermediate_that_expires_soon_is_a_warning(store):
    expiring = Authority(Authority(), to_day=1)
    store.set_certificate(with_chain(expiring.issue(), expiring.pem))
    condition = access_conditions(store.apply(tls=True), {}, now_ms=store.now_ms)[1]
    assert (condition.reason, "CA certificate CN=" in condition.message) == ("ExpiringSoon", True)


def test_the_condition_mentions_a_key_that_browsers_do_not_accept(store):
    store.set_certificate(Authority().issue(curve=ec.SECP521R1))
    condition = access_conditions(store.apply(tls=True), {}, now_ms=store.now_ms)[1]
    assert (condition.reason, "browsers" in condition.message) == ("AsExpected", True)


def test_certificate_that_expires_soon_is_a_warning_that_does_not_change_the_policy(store):
    store.set_certificate(Authority().issue())
    before = store.apply(tls=True).policy
    store.now_ms += 80 * DAY_MS
    assert store.apply(tls=True).policy == before
    assert store.reasons() == ["AsExpected", "ExpiringSoon"]


def test_a_world_is_not_healthy_until_its_nodes_have_the_keys_of_the_issuer():
    store = Store()
    plan = store.apply(TEAM)

    def applied(problem: str, revision: str = plan.policy.revision) -> tuple[str, str]:
        (condition,) = access_conditions(plan, {"node": revision}, now_ms=0, issuer_problems={"node": problem})
        return condition.status, condition.reason

    assert applied("") == ("True", "AsExpected")
    assert applied("pending") == ("False", "AccessPending")
    assert applied("host not found") == ("False", "IssuerUnavailable")
    assert applied("host not found", "earlier") == ("False", "AccessPending"), "the issuer may just have been corrected"
