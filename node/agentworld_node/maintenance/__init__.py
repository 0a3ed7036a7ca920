"""The logic of ``agentworld store``: check, copy, repair and garbage-collect a data directory, and manage pins."""
