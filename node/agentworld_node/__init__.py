"""The node runtime: storage, networking and HTTP around the pure logic of agentworld_core."""
