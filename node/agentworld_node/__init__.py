"""The node runtime: storage, networking, process supervision and HTTP around the pure logic of agentworld_core."""
