"""The supervisor's part in a world's access policy, with simulated nodes: its files and its status."""

import json
import shutil
from typing import Any

import pytest

from agentworld_core.access import AccessPolicy
from agentworld_supervisor.access_secrets import save_access_secrets
from agentworld_supervisor.access_store import claim_access_files
from agentworld_supervisor.endpoints import read_default_token
from agentworld_supervisor.files import write_file
from agentworld_supervisor.manifests import parse_documents
from agentworld_util.clock import unix_ms
from tests.authority import Authority
from tests.unit.supervisor.fakes import OneMachine, declared, settled_machine, world

OLD, NEW = "the-old-value-of-the-token", "the-new-value-of-the-token"
TEAM = {"name": "team", "role": "Submit"}
AUDITORS = {"name": "auditors", "role": "Read", "secretRef": {"name": "audit"}}


def with_tokens(*tokens: dict[str, Any], **spec: Any) -> dict[str, Any]:
    return world(1, gateway={"replicas": 1, "access": {"tokens": list(tokens)}}, **spec)


def apply_secret(machine: OneMachine, name: str, entries: dict[str, str]) -> None:
    secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": entries}
    reading = parse_documents(("test", document) for document in (*machine.declared.manifests(), secret))
    save_access_secrets(machine.home, machine.declared.world.spec, reading.secrets)


def policy_of(machine: OneMachine) -> AccessPolicy:
    return AccessPolicy.from_dict(json.loads(machine.home.access_file.read_text()))


def accepts(machine: OneMachine, token: str) -> bool:
    return policy_of(machine).clients.find_grant(token.strip(), now_ms=unix_ms()) is not None


async def test_a_world_is_closed_from_its_first_start_and_changes_its_access_without_a_restart(tmp_path):
    machine = OneMachine(tmp_path, declared(world(1, gateway={"replicas": 1})))
    await machine.once()
    token = read_default_token(tmp_path)
    assert (policy_of(machine).peers, policy_of(machine).clients.anonymous) == ("Members", "None")
    assert accepts(machine, token)
    await machine.settle()
    machine.fleet.history.clear()

    machine.edit(with_tokens({"name": "default", "role": "Read"}))
    await machine.settle()
    assert (accepts(machine, token), read_default_token(tmp_path)) == (True, ""), "the name alone makes no default"
    machine.edit(world(1, gateway={"replicas": 1, "access": {"anonymous": "Submit"}}, network={"peers": "Anyone"}))
    await machine.settle()
    assert (policy_of(machine).peers, accepts(machine, token), machine.fleet.history) == ("Anyone", False, [])
    assert not list((tmp_path / "tokens").iterdir())


@pytest.mark.parametrize("tls", [{}, {"tls": {}}], ids=["plain", "generated CA"])
async def test_the_users_files_with_our_names_are_neither_used_nor_lost(tmp_path, tls):
    names = ("tokens/default", "tokens/ada", "access/ca.crt", "access/tokens.json", "access/access.json")
    contents = {name: json.dumps({"default": {"token": f"the user's {name}"}}).encode() for name in names}
    machine = OneMachine(tmp_path, declared(world(1, gateway={"replicas": 0, **tls})))
    for name, content in contents.items():
        write_file(tmp_path / name, content)
    for _ in range(2):
        claim_access_files(tmp_path)
        await machine.settle()
    assert read_default_token(tmp_path).startswith("awt_")
    machine.home.clear()
    kept = [path for folder in ("tokens", "access") for path in (tmp_path / folder).iterdir()]
    assert sorted(path.read_bytes() for path in kept) == sorted(contents.values())
    assert (tmp_path / "tokens/ada").exists()


@pytest.mark.parametrize("kind", ["file", "link"])
async def test_an_entry_of_the_user_in_place_of_the_tokens_is_renamed(tmp_path, kind):
    machine, path = OneMachine(tmp_path, declared(world(1))), tmp_path / "tokens"
    path.touch() if kind == "file" else path.symlink_to(tmp_path / "keys")
    claim_access_files(tmp_path)
    await machine.once()
    assert read_default_token(tmp_path)
    assert (path.is_symlink(), (tmp_path / "tokens.kept-1").exists()) == (False, True)


async def test_a_generated_token_survives_a_restart_and_rotates_once_all_nodes_accept_it(tmp_path):
    machine, file = OneMachine(tmp_path, declared(with_tokens(TEAM))), tmp_path / "tokens" / "team"
    await machine.settle()
    first = file.read_text()
    assert {path.stat().st_mode & 0o777 for path in (file, *(tmp_path / "access").iterdir())} == {0o600}
    machine.restart()
    await machine.settle()
    machine.chain.silent.add("aurora-gateway-0")
    machine.edit(with_tokens(TEAM | {"generation": 2}))
    assert not (await machine.passes(4)).settled
    assert file.read_text() == first
    machine.chain.silent.clear()
    await machine.settle()
    assert file.read_text() != first
    assert (accepts(machine, first), accepts(machine, file.read_text())) == (True, True)
    machine.edit(with_tokens(TEAM | {"generation": 2, "overlap": "0s"}))
    await machine.once()
    assert (accepts(machine, first), accepts(machine, file.read_text())) == (False, True)
    assert machine.home.clear() == []


async def test_an_entry_that_is_removed_from_an_applied_secret_is_revoked(tmp_path):
    machine = OneMachine(tmp_path, declared(with_tokens(AUDITORS)))
    for entries, expected in (
        ({"token": f"\ufeff{NEW}\r\n", "previous": OLD}, [True, True]),
        ({"token": NEW}, [False, True]),
        ({}, [False, False]),
    ):
        apply_secret(machine, "audit", entries)
        state = await machine.once()
        assert [accepts(machine, token) for token in (OLD, NEW)] == expected
    (problem,) = state.access_problems
    assert problem.startswith("TokenUnusable: token auditors is not accepted")


async def test_an_unusable_certificate_is_a_problem_and_an_expiring_one_is_a_note(tmp_path):
    machine = OneMachine(tmp_path, declared(world(1, gateway={"replicas": 0, "tls": {"secretRef": {"name": "tls"}}})))
    state = await machine.once()
    assert state.gateway.startswith("https://")
    assert "Secret tls does not exist" in state.access_problems[0]
    certificate = Authority().issue(from_day=-89, to_day=1)
    apply_secret(machine, "tls", {"tls.crt": certificate.chain, "tls.key": certificate.private_key})
    state = await machine.settle()
    assert any("the TLS certificate expires at" in note for note in state.notes)
    (tmp_path / "secrets" / "tls_tls.key").write_text("half a key")
    assert "last usable certificate is served" in (await machine.once()).access_problems[0]
    assert policy_of(machine).tls.chain == certificate.chain


async def test_deleted_access_files_are_recreated_with_the_key_that_the_nodes_have(tmp_path):
    machine = await settled_machine(tmp_path, with_tokens())
    endpoint, policy = machine.fleet.gateway_endpoint(), policy_of(machine)
    shutil.rmtree(tmp_path / "access")
    (tmp_path / "nodes" / "aurora-gateway-0" / "internal.json").write_text("damaged")
    await machine.once()
    assert (machine.fleet.gateway_endpoint(), policy_of(machine)) == (endpoint, policy)
