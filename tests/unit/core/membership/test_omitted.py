"""From protocol version 7, directories do not repeat all revocations, and a revoked key still cannot return."""

from dataclasses import replace

import pytest

from agentworld_core.codec import decode, encode
from agentworld_core.errors import StateMismatch, Unauthorized
from agentworld_core.ledger.chain import ScheduledDirectory
from agentworld_core.membership.directory import DirectoryChanges, key_entry
from agentworld_core.membership.directory_chain import DirectoryChain
from agentworld_core.membership.omitted import OMIT_AT
from agentworld_core.membership.revocation import check_revocation
from agentworld_core.messages import Directory, Revocation
from tests.rotations import key_of, rotations
from tests.unit.core.membership.worlds import first_directory, member, signed, signer, successor, with_member

COUNT = 4 * OMIT_AT


def build_chain(rules: int) -> tuple[DirectoryChain, list[Revocation]]:
    chain, statements = DirectoryChain(first_directory({"a": 1})), []
    for directory, statement in rotations(chain.verified[0], signer("gov"), count=COUNT, rules=rules):
        chain.append(decode(Directory, encode(directory)))
        statements.append(statement)
    return chain, statements


@pytest.mark.quick
def test_no_revoked_key_can_return_although_the_directories_stay_small():
    chain, _ = build_chain(7)
    last, scheduled = chain.verified[-1], ScheduledDirectory(chain.verified[0], "", 1)
    for directory in chain.verified[1:]:
        assert len(directory.revoked) <= OMIT_AT
        scheduled = scheduled.then(directory, directory.epoch)
    assert len(chain.omitted.with_listed(last)) == COUNT
    harmless = successor(last, DirectoryChanges())
    for key in map(key_of, range(2, COUNT + 1)):
        as_member = replace(harmless, members=with_member(last, member("b", keys=[key])))
        as_governor = replace(harmless, governance=(*last.governance, key_entry(key.public_key, 1)))
        for check, directory in ((chain.append, as_member), (scheduled.check_next, as_governor)):
            with pytest.raises(StateMismatch, match="cannot be undone"):
                check(signed(replace(directory, signatures=()), "gov"))
    chain.append(harmless)


@pytest.mark.parametrize("rules", [6, 7])
def test_the_successor_of_version_6_repeats_every_revocation_in_shared_memory(rules):
    chain, _ = build_chain(6)
    assert len({id(entry) for directory in chain.verified for entry in directory.revoked}) == COUNT
    complete = successor(chain.verified[-1], DirectoryChanges(rules=rules))
    with pytest.raises(StateMismatch, match="cannot be undone"):
        chain.append(signed(replace(complete, revoked=complete.revoked[1:], signatures=()), "gov"))
    chain.append(complete)
    assert len(successor(complete, DirectoryChanges()).revoked) == {6: COUNT, 7: 0}[rules]


def test_an_omitted_statement_outlives_its_governance():
    chain, statements = build_chain(7)
    changes = DirectoryChanges(governance=[key_entry(signer("new").public_key, 2)])
    chain.append(successor(chain.verified[-1], changes, "gov", "new"))
    check_revocation(statements[0], chain.verified[-1], omitted=chain.omitted)
    with pytest.raises(Unauthorized):
        check_revocation(replace(statements[0], reason="forged"), chain.verified[-1], omitted=chain.omitted)
