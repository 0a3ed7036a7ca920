"""Client library for agents, auditors and tools; needs no extra."""
