"""A Model Context Protocol (MCP) server through which language models act as agents."""
