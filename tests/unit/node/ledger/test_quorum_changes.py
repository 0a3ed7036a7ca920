"""After a restart, a ledger checks each certificate against the quorum of the members at that height."""

import dataclasses

import pytest

from agentworld_core.errors import Unauthorized
from agentworld_core.membership.directory import CRASH, DirectoryChanges, quorum_weight
from agentworld_core.messages import BlockBundle, Directory
from agentworld_node.ledger.ledger import Ledger
from tests.unit.core.ledger.chains import Chain, make_certificate, make_genesis
from tests.unit.core.membership.worlds import first_directory, member, successor, with_member, without_member


def commit(chain: Chain, voters: str, directory: Directory | None = None) -> None:
    """Commit the next block with a certificate that only ``voters`` have signed."""
    chain.commit(directory=directory)
    chain.bundles[-1] = voted(chain.bundles[-1], voters)


def voted(bundle: BlockBundle, voters: str) -> BlockBundle:
    return dataclasses.replace(bundle, certificate=make_certificate(bundle.block, voters=voters))


async def test_committed_blocks_stay_valid_and_the_quorum_follows_membership_changes(tmp_path):
    """The quorum is two of three, then three of four after a fourth member joins, and two of three after it leaves."""
    first = first_directory({"a": 1, "b": 1, "c": 1}, fault_model=CRASH)
    second = successor(first, DirectoryChanges(members=with_member(first, member("d"))))
    third = successor(second, DirectoryChanges(members=without_member(second, "d")))
    chain = Chain(make_genesis(first))
    commit(chain, "ab", second)
    commit(chain, "bc")
    commit(chain, "abd", third)
    commit(chain, "bcd")
    commit(chain, "ac")
    quorums = [2, 2, 3, 3, 2]
    for height, bundle in enumerate(chain.bundles, 1):
        ledger = Ledger.open(tmp_path, chain.genesis)
        assert [ledger.bundle(below) for below in range(1, height)] == chain.bundles[: height - 1]
        assert quorum_weight(ledger.directory_at(height)) == quorums[height - 1]
        with pytest.raises(Unauthorized):
            await ledger.apply(voted(bundle, "abc"[: quorums[height - 1] - 1]))
        assert await ledger.apply(bundle)
        await ledger.wait_until_idle()
        ledger.close()
