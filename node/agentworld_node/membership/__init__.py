"""Distribute membership directories, key revocations and their partially signed drafts among the nodes."""
