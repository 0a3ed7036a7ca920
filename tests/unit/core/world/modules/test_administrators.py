"""Administrators of a shared world.

A party may grant capabilities or resources, set policies and settle effects alone only if a proposal has named it.
"""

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
from tests.unit.core.ledger.test_fork_state import PARAMETERS, fork_genesis, run_blocks
from tests.unit.core.world.agents import signer
from tests.unit.core.world.modules.governed import APPROVER, AUTHOR, GovernedWorld, a_receipt
from tests.unit.core.world.modules.test_effects import a_world, submit_receipt

pytestmark = pytest.mark.quick


ADMINISTRATOR_ACTIONS = {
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


def set_administrators(value: object) -> dict:
    return {"patch": [{"set": {"path": ["administrators"], "value": value}}]}


def try_administrator_actions(world: GovernedWorld, actor: str) -> set[str]:
    return set(world.codes(*[world.signed(actor, kind, payload) for kind, payload in ADMINISTRATOR_ACTIONS.items()]))


def test_every_governance_action_belongs_to_a_proposal_or_requires_an_administrator():
    others = {kind for kind in governance.GOVERNANCE_KINDS if not kind.startswith(("proposal.", "artifact."))}
    assert others == {*ADMINISTRATOR_ACTIONS, "effect.settle"}


def test_a_party_may_act_alone_only_while_it_is_listed_as_an_administrator():
    world = shared()
    assert try_administrator_actions(world, AUTHOR) == try_administrator_actions(world, APPROVER) == {"unauthorized"}
    number = world.decide(set_administrators(["ada"]))
    assert "administrators from then on: ada" in world.report(number)["changes"][-1]
    assert (try_administrator_actions(world, AUTHOR), try_administrator_actions(world, APPROVER)) == (
        {"ok"},
        {"unauthorized"},
    )
    number = world.decide({"patch": [{"set": {"path": [], "value": {}}}]})
    assert "administrators from then on: none" in world.report(number)["changes"][-1]
    assert try_administrator_actions(world, AUTHOR) == {"unauthorized"}
    assert replay_events(world.first, world.events) == world.tree


def test_administrator_rights_follow_a_key_rotation_and_end_when_the_key_is_revoked():
    world = shared()
    world.decide(set_administrators(["ada"]))
    world.enter("next")
    shared(world, ada="next", bo=APPROVER)
    assert (try_administrator_actions(world, "next"), try_administrator_actions(world, AUTHOR)) == (
        {"ok"},
        {"unauthorized"},
    )
    world.governance = dataclasses.replace(world.governance, key_ids=(signer(APPROVER).key_id,))
    assert try_administrator_actions(world, "next") == {"unauthorized"}


@pytest.mark.parametrize("value", ["ada", {"ada": True}, ["Ada"], ["ada", "eve"], [["ada"]], [1], None])
def test_the_dry_run_fails_unless_administrators_is_a_list_of_known_parties(value):
    world = shared()
    refused = world.do(AUTHOR, "proposal.shadow", {"proposal": world.propose(set_administrators(value))})
    assert (refused.code, "must be a list of parties: ada, bo" in refused.message) == ("shadow_failed", True)


def test_a_listed_administrator_that_has_left_does_not_block_other_proposals():
    world = shared(ada=AUTHOR, bo=APPROVER, cy="third")
    world.decide(set_administrators(["cy"]))
    shared(world).decide({"patch": [{"set": {"path": ["gravity"], "value": 10}}]})
    assert read_manifest(world.tree).content == {"administrators": ["cy"], "gravity": 10}


def test_a_non_list_value_from_before_the_world_was_shared_names_no_administrator():
    world = GovernedWorld(rules=MAX_PROTOCOL_VERSION)
    number = world.decide(set_administrators("ada and bo"))
    assert (len(world.report(number)["changes"]), try_administrator_actions(world, APPROVER)) == (1, {"ok"})
    assert try_administrator_actions(shared(world), AUTHOR) == {"unauthorized"}


def test_an_effect_receipt_must_be_signed_by_a_capability_signer_or_an_administrator():
    world = shared(a_world(rules=MAX_PROTOCOL_VERSION))
    world.move("ada")
    assert submit_receipt(world, a_receipt(world, 1, key=AUTHOR)) == "unauthorized"
    assert submit_receipt(world, a_receipt(world, 1, key="worker")) == ""
    world.decide(set_administrators(["ada"]))
    assert [submit_receipt(world, a_receipt(world, 2, key=key)) for key in (APPROVER, AUTHOR)] == ["unauthorized", ""]


def shared_directory(genesis: Genesis) -> Genesis:
    """Return the genesis with its only member labeled as belonging to the party ada."""
    directory = genesis.directory
    member = dataclasses.replace(directory.members[0], member_id="ada-0")
    members = (with_party_labels(member, governance=directory.governance[0].key_id, address=""),)
    return dataclasses.replace(genesis, directory=dataclasses.replace(directory, members=members))


def test_a_shared_fork_has_its_own_parties_and_does_not_inherit_administrators():
    parameters = dataclasses.replace(PARAMETERS, leaseless=True)
    chain, _ = run_blocks(
        solo_genesis("old", signer("solo"), signer("gov"), parameters=parameters, created_at_ms=1), []
    )
    draft = StateDraft(chain.tree)
    draft.put(ManifestRecord(content={"administrators": ["ada"], "gravity": 10}))
    tree = draft.tree()
    alone = fork_genesis(export_fork_state(dataclasses.replace(chain, tree=tree, state_root=tree.root)))
    together = shared_directory(alone)
    assert read_manifest(inherited_state(alone)).content == {"administrators": ["ada"], "gravity": 10}
    assert read_manifest(inherited_state(together)).content == {"gravity": 10}
    assert [[*governance_of(one.directory).parties.values()] for one in (alone, together)] == [[], ["ada"]]


@pytest.mark.parametrize("rules", [0, 1])
def test_in_versions_0_and_1_every_governance_key_may_act_alone(rules):
    world = shared(GovernedWorld(rules=rules))
    assert try_administrator_actions(world, AUTHOR) == {"ok"}
    assert world.report(world.decide(set_administrators("nobody")))["changes"] == [
        "changes the world's manifest at 1 places"
    ]
