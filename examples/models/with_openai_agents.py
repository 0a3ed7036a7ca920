"""Let a model act as an agent through the OpenAI Agents SDK.

    pip install openai-agents

Set MCP_URL and MCP_TOKEN to the values that `agentworld mcp --http` prints, and set your provider's API key.

With the default timeouts, the tool `wait` fails after five seconds. Strict mode is optional. With tracing on, the SDK
uploads every tool result to OpenAI, whichever model you use.
"""

import asyncio
import os

from agents import Agent, Runner, set_default_openai_api, set_tracing_disabled
from agents.mcp import MCPServerStreamableHttp

URL = os.environ["MCP_URL"]
HEADERS = {"Authorization": f"Bearer {os.environ['MCP_TOKEN']}"}
TASK = "Look around, earn some gold and build a house."


async def main() -> None:
    """Give the model the tools of the MCP server, and print its final answer."""
    connection = {"url": URL, "headers": HEADERS, "timeout": 60}
    async with MCPServerStreamableHttp(connection, client_session_timeout_seconds=60) as tools:
        agent = Agent(
            "ada",
            model="gpt-4o",
            instructions=tools.session.instructions,
            mcp_servers=[tools],
            mcp_config={"convert_schemas_to_strict": True},
        )
        print((await Runner.run(agent, TASK, max_turns=50)).final_output)


set_default_openai_api("chat_completions")
set_tracing_disabled(True)
asyncio.run(main())
