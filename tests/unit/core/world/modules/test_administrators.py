"""Administrators of a shared world.

A party may grant capabilities or resources, set policies and settle effects alone only if a proposal has named it.
"""

from __future__ import annotations

import dataclasses

import pytest

from agentworld_core.ledger.chain import governance_of
from agentworld_core.ledger.fork_state import export_fork_state
from agentworld_core.ledger.genesis import inherited_state
from agentworld_core.ledger.solo import solo_genesis
from agentworld_core.membership.parties import with_party_labels
from agentworld_core.messages import Genesis
from agentworld_core.world.kernel import replay_events
from agentworld_core.world.modules import governance
from agentworld_core.world.modules.state_records import ManifestRecord, read_manifest
from agentworld_core.world.state import MAX_PROTOCOL_VERSION, StateDraft
from tests.unit.core.ledger.test_fork_state import PARAMETERS, another, do
from tests.unit.core.world.agents import signer
from tests.unit.core.world.modules.governed import APPROVER, AUTHOR, GovernedWorld, a_receipt
from tests.unit.core.world.modules.test_effects import a_world, bring

AT_ONCE = {
    "capability.grant": {"capability": "post", "kinds": ["mail.*"], "expires_tick": 0},
    "capability.revoke": {"capability": "post"},
    "policy.set": {"rules": []},
    "resource.grant": {"agent_id": AUTHOR, "kind": "gold", "amount": 5},
}


def shared(world: GovernedWorld | None = None, **parties: str) -> GovernedWorld:
    """Give a world the governance of several parties, by default ada and bo.

    ``parties`` maps each to its key's name.
    """
    world = world or GovernedWorld(rules=MAX_PROTOCOL_VERSION)
    named = {signer(key).key_id: party for party, key in (parties or {"ada": AUTHOR, "bo": APPROVER}).items()}
    world.governance = governance.Governance(tuple(named), 2, named)
    return world


def naming(value: object) -> dict:
    return {"patch": [{"set": {"path": ["administrators"], "value": value}}]}


def tries(world: GovernedWorld, actor: str) -> set[str]:
    return set(world.codes(*[world.signed(actor, kind, payload) for kind, payload in AT_ONCE.items()]))


def test_every_action_of_governance_is_a_step_to_a_proposal_or_for_administrators():
    others = {kind for kind in governance.GOVERNANCE_KINDS if not kind.startswith(("proposal.", "artifact."))}
    assert others == {*AT_ONCE, "effect.settle"}


def test_a_party_acts_alone_from_the_proposal_that_names_it_to_the_one_that_takes_it_back():
    world = shared()
    assert tries(world, AUTHOR) == tries(world, APPROVER) == {"unauthorized"}
    number = world.decide(naming(["ada"]))
    assert "administrators from then on: ada" in world.report(number)["changes"][-1]
    assert (tries(world, AUTHOR), tries(world, APPROVER)) == ({"ok"}, {"unauthorized"})
    number = world.decide({"patch": [{"set": {"path": [], "value": {}}}]})
    assert "administrators from then on: none" in world.report(number)["changes"][-1]
    assert tries(world, AUTHOR) == {"unauthorized"}
    assert replay_events(world.first, world.events) == world.tree


def test_the_name_follows_a_party_to_its_next_key_and_ends_with_a_key_that_is_revoked():
    world = shared()
    world.decide(naming(["ada"]))
    world.enter("next")
    shared(world, ada="next", bo=APPROVER)
    assert (tries(world, "next"), tries(world, AUTHOR)) == ({"ok"}, {"unauthorized"})
    world.governance = dataclasses.replace(world.governance, key_ids=(signer(APPROVER).key_id,))
    assert tries(world, "next") == {"unauthorized"}


@pytest.mark.parametrize("value", ["ada", {"ada": True}, ["Ada"], ["ada", "eve"], [["ada"]], [1], None])
def test_a_shadow_refuses_what_is_no_list_of_parties(value):
    world = shared()
    refused = world.do(AUTHOR, "proposal.shadow", {"proposal": world.propose(naming(value))})
    assert (refused.code, "must be a list of parties: ada, bo" in refused.message) == ("shadow_failed", True)


def test_an_administrator_that_has_left_is_in_the_way_of_no_other_proposal():
    world = shared(ada=AUTHOR, bo=APPROVER, cy="third")
    world.decide(naming(["cy"]))
    shared(world).decide({"patch": [{"set": {"path": ["gravity"], "value": 10}}]})
    assert read_manifest(world.tree).content == {"administrators": ["cy"], "gravity": 10}


def test_what_a_world_of_one_home_kept_under_that_name_names_nobody_unless_it_is_a_list():
    world = GovernedWorld(rules=MAX_PROTOCOL_VERSION)
    number = world.decide(naming("ada and bo"))
    assert (len(world.report(number)["changes"]), tries(world, APPROVER)) == (1, {"ok"})
    assert tries(shared(world), AUTHOR) == {"unauthorized"}


def test_a_receipt_counts_of_a_signer_of_the_capability_and_of_an_administrator():
    world = shared(a_world(rules=MAX_PROTOCOL_VERSION))
    world.move("ada")
    assert bring(world, a_receipt(world, 1, key=AUTHOR)) == "unauthorized"
    assert bring(world, a_receipt(world, 1, key="worker")) == ""
    world.decide(naming(["ada"]))
    assert [bring(world, a_receipt(world, 2, key=key)) for key in (APPROVER, AUTHOR)] == ["unauthorized", ""]


def shared_directory(genesis: Genesis) -> Genesis:
    """Return the genesis with its only member labeled as belonging to the party ada."""
    directory = genesis.directory
    member = dataclasses.replace(directory.members[0], member_id="ada-0")
    members = (with_party_labels(member, governance=directory.governance[0].key_id, address=""),)
    return dataclasses.replace(genesis, directory=dataclasses.replace(directory, members=members))


def test_a_world_that_is_founded_on_the_state_of_another_has_its_parties_and_no_administrators():
    parameters = dataclasses.replace(PARAMETERS, leaseless=True)
    chain, _ = do(solo_genesis("old", signer("solo"), signer("gov"), parameters=parameters, created_at_ms=1), [])
    draft = StateDraft(chain.tree)
    draft.put(ManifestRecord(content={"administrators": ["ada"], "gravity": 10}))
    tree = draft.tree()
    alone = another(export_fork_state(dataclasses.replace(chain, tree=tree, state_root=tree.root)))
    together = shared_directory(alone)
    assert read_manifest(inherited_state(alone)).content == {"administrators": ["ada"], "gravity": 10}
    assert read_manifest(inherited_state(together)).content == {"gravity": 10}
    assert [[*governance_of(one.directory).parties.values()] for one in (alone, together)] == [[], ["ada"]]


@pytest.mark.parametrize("rules", [0, 1])
def test_by_earlier_rules_each_governance_key_acts_alone_as_nodes_of_their_release_have_it(rules):
    world = shared(GovernedWorld(rules=rules))
    assert tries(world, AUTHOR) == {"ok"}
    assert world.report(world.decide(naming("nobody")))["changes"] == ["changes the world's manifest at 1 places"]
