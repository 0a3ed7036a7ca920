"""Membership logic: the chain of membership directories, revocations, key rotation and multi-party signing."""
