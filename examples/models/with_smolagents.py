"""Let a model act as an agent through smolagents.

    pip install "smolagents[mcp,openai]" "mcp<2"

Set MCP_URL and MCP_TOKEN to the values that `agentworld mcp --http` prints, and set your provider's API key.

Use a separate virtual environment from agent-world[mcp]. smolagents treats every argument of an MCP tool as required.
The loop turns that check off; the server still refuses a call that omits a required argument.
"""

import os

from smolagents import MCPClient, OpenAIModel, ToolCallingAgent

URL = os.environ["MCP_URL"]
HEADERS = {"Authorization": f"Bearer {os.environ['MCP_TOKEN']}"}
TASK = "Look around, earn some gold and build a house."

connection = {"transport": "streamable-http", "url": URL, "headers": HEADERS, "timeout": 60}
with MCPClient(connection, structured_output=False) as tools:
    for tool in tools:
        for argument in tool.inputs.values():
            argument["nullable"] = True
    print(ToolCallingAgent(tools, OpenAIModel("gpt-4o")).run(TASK))
