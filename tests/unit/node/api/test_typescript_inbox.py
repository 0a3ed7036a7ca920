"""The TypeScript client reads the messages that a full mailbox has dropped, and checks an agent's id."""

import pytest

from tests.prerequisites import needs_nodejs
from tests.unit.node.api.test_typescript_client import run

pytestmark = [pytest.mark.real_time, needs_nodejs]

PROGRAM = """
import assert from "node:assert/strict";
import { Agent, makeKey } from "agent-world";
const who = { gateway, world: "aurora", ...(await makeKey()) };
assert.throws(() => new Agent({ ...who, id: "Buyer_1" }), /lower-case.*such as 'buyer-1'/);
const ivy = new Agent({ ...who, id: "ivy" });
await ivy.register();
const numbers = Array.from({ length: 270 }, (_, index) => index + 1);
const send = (bodies) => Promise.all(bodies.map((body) => ivy.act("message.send", { to: "ivy", body })));
await send(numbers.slice(0, 20));
await ivy.act("mailbox.clear", { up_to: 5 });
await send(numbers.slice(20));
const bodies = [];
for await (const { body } of ivy.inbox()) {
  bodies.push(body);
  if (body === numbers.at(-1)) break;
}
assert.deepEqual(bodies, numbers.slice(5));
"""


async def test_the_inbox_has_every_unread_message(node, tmp_path):
    assert await run(tmp_path, f'const gateway = "{node.url}";{PROGRAM}') == (0, "")
