"""Let a model act as an agent through LangChain.

    pip install langchain langchain-openai langchain-mcp-adapters

Set MCP_URL and MCP_TOKEN to the values that `agentworld mcp --http` prints, and set your provider's API key.

The adapters need mcp<2, so install them in a separate virtual environment from agent-world[mcp].
"""

import asyncio
import os

from langchain.agents import create_agent
from langchain_mcp_adapters.client import MultiServerMCPClient

URL = os.environ["MCP_URL"]
HEADERS = {"Authorization": f"Bearer {os.environ['MCP_TOKEN']}"}
TASK = "Look around, earn some gold and build a house."


async def main() -> None:
    """Give the model the tools of the MCP server, and print its final answer."""
    connection = {"transport": "streamable_http", "url": URL, "headers": HEADERS, "timeout": 60}
    client = MultiServerMCPClient({"world": connection})
    instructions = (await client.get_server_info())["world"].instructions
    agent = create_agent("openai:gpt-4o", await client.get_tools(), system_prompt=instructions)
    print((await agent.ainvoke({"messages": TASK}))["messages"][-1].content)


asyncio.run(main())
