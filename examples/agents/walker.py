"""An agent that moves on request. Send it a message with a position, such as [3, 4].

    agentworld keys generate walker.pem
    python walker.py &
    agentworld submit --key alice.pem --agent alice message.send '{"to": "walker", "body": [3, 4]}'

The agent resumes after either it or the world restarts, because messages stay in its inbox until it has handled them.
"""

from __future__ import annotations

import asyncio

from agentworld_client.agent import connect
from agentworld_client.errors import ActionNotTaken


async def main() -> None:
    """Reply to messages until the program is stopped."""
    async with connect(key="walker.pem", agent="walker") as walker:
        await walker.register(0, 0)
        async for message in walker.inbox():
            try:
                await walker.act("agent.move", to=message.body)
                answer = "here I am"
            except ActionNotTaken as refused:
                answer = str(refused)
            await walker.act("message.send", to=message.sender, body=answer)


if __name__ == "__main__":
    asyncio.run(main())
