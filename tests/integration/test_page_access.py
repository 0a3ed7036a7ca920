"""The web UI of a world with TLS and access control, in Chromium."""

import json
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from urllib.parse import quote

import pytest

from agentworld_core.access import ClientRules
from tests.browser import Chromium, Page, page
from tests.integration.node.protected_node import GRANTS, TOKENS, ProtectedNode, grant
from tests.integration.pages import PROMPT, confirm, is_visible, join, sign_in, verify
from tests.unit.node.material import registrations
from tests.waiting import until

TEAM, AUDITORS = TOKENS["team"], TOKENS["auditors"]
# A dialog's close event is asynchronous. In a busy browser, the user can do all of this before it arrives.
REOPEN_AND_TYPE = """
document.querySelector("#sign-in-dialog").addEventListener("close", () => (window.hasCloseEvent = true));
document.querySelector("#sign-in-cancel").click();
document.querySelector("#sign-in").click();
token.value += "typed";
"""


@pytest.fixture(scope="module")
def process(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProtectedNode]:
    node = ProtectedNode(tmp_path_factory.mktemp("protected"))
    node.start()
    yield node
    node.end()


@pytest.fixture
async def node(process: ProtectedNode) -> ProtectedNode:
    await process.apply()
    await until(process.is_ready, "the node is ready")
    return process


@pytest.fixture
async def seen(node: ProtectedNode, tmp_path: Path) -> AsyncIterator[Page]:
    assert node.policy.tls is not None
    async with page(tmp_path, Chromium, Chromium.trust_option(node.policy.tls.chain)) as tab:
        yield tab
        assert not tab.faults


async def register(node: ProtectedNode, prefix: str) -> int:
    """Register the agent whose id starts with ``prefix``, and return the height of its block."""
    async with node.client_with(TEAM) as client:
        (receipt,) = await client.submit(registrations(1, prefix=prefix)[1], wait=True)
    return receipt["height"]


async def test_link_signs_in_until_the_user_signs_out(node, seen):
    height = await register(node, "linked")
    await register(node, "later")
    await seen.open(f"{node.url}/#{height}&token={TEAM}")
    await seen.shows(f"#height[aria-valuetext^='Block {height},']")
    assert await seen.run("location.href") == f"{node.url}/#{height}"
    history = await seen.call("Page.getNavigationHistory")
    assert not [entry for entry in history["entries"] if TEAM in entry["url"]]
    assert await seen.run("localStorage.length + document.cookie") == "0"

    await seen.click("#live")
    await seen.click("#act")
    await join(seen, "ivy")
    await seen.shows("#act", "ivy")
    await seen.click("#events button", "ivy")  # this row has arrived on the event stream
    await verify(seen, "receipt")
    await seen.shows("#details", f"--gateway {node.url}", "AGENTWORLD_TOKEN")
    assert TEAM not in await seen.run("document.documentElement.outerHTML")

    await seen.open(f"{node.url}/")
    await seen.shows("#act", "ivy")
    assert not seen.problems, "no request was sent without the token"
    await confirm(seen, "#sign-out")
    await seen.shows(PROMPT)
    assert await seen.run("sessionStorage.length") == 0


async def test_prompt_explains_a_wrong_token_and_returns_after_a_revocation(node, seen):
    height = await register(node, "prompted")
    await register(node, "newer")
    await seen.open(f"{node.url}/#{height}")
    await seen.shows(PROMPT)
    assert await seen.run("document.activeElement.type") == "password"
    await sign_in(seen, "not a token")
    await seen.shows("#sign-in-error", "ASCII")
    await sign_in(seen, "wrong-0123456789abcdef")
    await seen.shows("#sign-in-error", "mistyped")
    await seen.run("document.querySelector('#sign-in-dialog').close()")  # as the Escape key does

    await sign_in(seen, f"  Bearer {AUDITORS} ")
    await seen.shows(f"#height[aria-valuetext^='Block {height},']")
    await seen.shows("#read-only")
    assert not await is_visible(seen, "#act")

    await node.apply(clients=ClientRules(tokens=GRANTS[:1]))
    await seen.shows(f"{PROMPT} #sign-in-error", "revoked")
    assert not await is_visible(seen, "#agents")
    assert await seen.run("sessionStorage.length + token.value") == "0"

    await sign_in(seen, TEAM)
    await seen.shows("#act")
    await seen.click("#live")
    await register(node, "resumed")
    await seen.shows("#events li", "resumed")


async def test_anonymous_reader_signs_in_to_act_and_follows_changes_of_role(node, seen):
    await node.apply(clients=ClientRules(anonymous="Read", tokens=GRANTS))
    await register(node, "public")
    await seen.open(f"{node.url}/")
    await seen.shows("#agents > div", "public")
    assert not await is_visible(seen, "#sign-out")
    await seen.click("#sign-in")
    await seen.put("#token", "discarded")
    await seen.run(REOPEN_AND_TYPE)
    await seen.waits_for("window.hasCloseEvent", "the close event has arrived")
    assert await seen.run("token.value") == "typed"
    await sign_in(seen, AUDITORS)
    await seen.shows("#notice[data-topics=role]", "Submit")
    await seen.click("#sign-in")
    await sign_in(seen, TEAM)
    await seen.click("#act")
    await seen.shows("#join-form")

    await node.apply(clients=ClientRules(anonymous="Read", tokens=(grant("team", "Read"),)))
    await seen.shows("#read-only")
    await seen.shows("#proposer")  # the block has replaced the form
    assert not await is_visible(seen, "#act")

    # A link that is pasted into the open tab changes only the fragment, so the page is not loaded again.
    odd_token = "a+b/c=&d%e#f-0123456789"
    await node.apply(clients=ClientRules(anonymous="Read", tokens=(*GRANTS, grant("odd", "Submit", odd_token))))
    await seen.run(f"location.hash = {json.dumps('token=' + quote(odd_token, safe='+/='))}")
    await seen.waits_for("sessionStorage.getItem(sessionStorage.key(0)).startsWith('a+b')", "it is stored")
    await seen.shows("#act")
    assert await seen.run("location.href") == f"{node.url}/"

    await node.apply(clients=ClientRules(anonymous="Read", tokens=GRANTS))
    await seen.click("#sign-in-anonymous")
    await register(node, "afterwards")
    await seen.shows("#events li", "afterwards")
    await seen.shows("#read-only")
