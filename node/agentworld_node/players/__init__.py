"""The verification of player tokens, and the signing keys of their issuers."""
