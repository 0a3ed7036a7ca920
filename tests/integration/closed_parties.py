"""Scenarios: who gets into the closed peer network of a shared world, and its upgrade.

``python -m tests.integration.closed_parties FOLDER newcomers`` runs the first, and ``FOLDER upgrade NAME...`` upgrades
the parties in that order from the release in ``FOLDER/release``. The hosts are those of ``parties.py``.
"""

from __future__ import annotations

import asyncio
import shutil
import sys
from pathlib import Path
from typing import Any

import yaml

from tests.integration.blackbox.isolation import is_inside, run_inside
from tests.integration.blackbox.machines import open_network
from tests.integration.parties import Host, World, print_logs_on_failure, say
from tests.waiting import until

FOUNDERS = ("ada", "bo", "cy", "di")


async def wait_until_all_vote(*hosts: Host, count: int = 0) -> None:
    """Wait until each host sees that all members vote. By default, each host has one member."""
    count = count or len(hosts)
    for host in hosts:
        await host.when(
            lambda state: (state["voting"], state["members"], state["pending_epoch"] or 0) == (count, count, 0),
            f"all {count} vote",
        )


async def change_spec(host: Host, **fields: Any) -> None:
    path = host.home.folder / "world.yaml"
    manifest = yaml.safe_load(path.read_text())
    manifest["spec"] |= fields
    (host.folder / "changed.yaml").write_text(yaml.safe_dump(manifest))
    await host.does("apply", "-f", "changed.yaml")


async def join(host: Host, invitation: str) -> None:
    await host.does("join", invitation, "--as", host.name, "--address", host.address, "--detach")


async def expect_refusal(host: Host, invitation: str, cause: str) -> None:
    result = await host.tries("join", invitation, "--as", host.name, "--address", host.address, "--detach")
    assert (result.returncode, cause in " ".join(result.stderr.split())) == (1, True), result
    assert host.home.genesis() is None


async def run_newcomers(folder: Path) -> None:
    """Admit every kind of validator that the world does not list, without an entry in ``allowedPeers``."""
    world = World(folder, (*FOUNDERS, "eve", "mal"))
    ada, bo, cy, di, eve, mal = world.hosts
    di.address = ""
    await world.found(ada, bo, cy, di)
    await wait_until_all_vote(ada, bo, cy, di)
    invitation = (await di.does("invite"))["invitation"]
    public = invitation.partition("_")[0]
    await expect_refusal(mal, public, "has no invitation for a new party")
    await join(eve, invitation)
    await world.act(eve)
    await world.decide(["admit", eve.folder / "eve.card"], "admit eve", ada, bo, cy)
    await wait_until_all_vote(ada, bo, cy, di, eve)
    await until(lambda: not (eve.home.folder / "invitation").exists(), "the invitation is deleted")
    say("a party without an address has invited a fifth")

    await world.decide(["remove", "eve"], "remove eve", ada, bo, cy)
    await wait_until_all_vote(ada, bo, cy, di)
    await eve.wait_until_refused()
    await expect_refusal(mal, invitation, "it was removed, or the parties")
    await eve.does("down")
    say("the fifth is removed, and its invitation admits nobody")

    await bo.does("down")
    for path in ("nodes/bo-0/identity.pem", "keys/identities/bo-0.copy"):
        (bo.home.folder / path).unlink()
    await bo.does("up", "--detach")
    await bo.when(lambda state: state["epoch"] == 4, "the directory lists the new identity")
    await wait_until_all_vote(ada, bo, cy, di)
    say("an only validator has a new network identity")

    await bo.does("down")
    shutil.move(bo.home.folder, bo.folder / "lost")
    shutil.copytree(bo.folder / "lost" / "keys", bo.home.folder / "keys")
    await world.act(ada)
    await join(bo, public)
    await world.act(ada, ada)
    await wait_until_all_vote(ada, bo, cy, di)
    say("a party is restored from its keys")

    # A party on Kubernetes takes these steps too: its card comes first, and it has only public values.
    await di.does("down")
    shutil.rmtree(di.home.folder)
    card = await di.does("card", "di")
    await world.decide(["admit", "--replace", card["card"]], "replace di", ada)
    await di.does("join", public, "--detach")
    for host in (bo, cy):
        await host.signs("replace di")
    await wait_until_all_vote(ada, bo, cy, di)
    say("a party has replaced its lost keys")

    await change_spec(di, validators={"replicas": 2})
    for host in (ada, bo):
        await host.signs("[^)]*di-1[^)]*")
    await wait_until_all_vote(ada, bo, cy, di, count=5)
    await world.act(ada, bo, cy, di)
    say("a party has a second validator")


async def run_upgrade(folder: Path, order: list[str]) -> None:
    """Upgrade the parties one at a time. Two have a gateway, and one of these has no address."""
    world = World(folder, (*FOUNDERS, "eve", "fay"))
    *founders, eve, fay = world.hosts
    ada, bo, cy, di = founders
    di.address = ""
    for host in (*founders, eve):
        host.code = str(folder / "release" / "node")
    await world.found(*founders)
    for host in (ada, di):
        await change_spec(host, gateway={"replicas": 1})
        await host.when(lambda state: len(state["nodes"]) == 2 and state["settled"], "the gateway runs")
    await wait_until_all_vote(*founders)

    for name in order:
        host = founders[FOUNDERS.index(name)]
        await host.does("down")
        await world.act(bo if host is ada else ada)
        host.code = ""
        await host.does("up", "--detach")
        await wait_until_all_vote(*founders)
        await world.act(*founders)
        say(f"{name} is upgraded, and all vote")
        if name == order[0]:
            invitation = (await host.does("invite"))["invitation"]
            for guest in (eve, fay):
                await join(guest, invitation)
                await guest.catches_up_with(host)
            await fay.does("down")
            say("a party of each release has joined with its invitation")

    await world.decide(["admit", eve.folder / "eve.card"], "admit eve", ada, bo, cy)
    await wait_until_all_vote(*founders, eve)
    await world.act(eve)
    say("a party of the previous release is admitted")


def main(folder: Path, scenario: str, *order: str) -> None:
    open_network()
    with print_logs_on_failure(folder):
        asyncio.run(run_newcomers(folder) if scenario == "newcomers" else run_upgrade(folder, list(order)))


if __name__ == "__main__":
    if not is_inside():
        sys.exit(run_inside("tests.integration.closed_parties", sys.argv[1:]))
    main(Path(sys.argv[1]).absolute(), *sys.argv[2:])
