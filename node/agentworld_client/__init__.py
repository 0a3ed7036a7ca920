"""Client library for agents, auditors and tools; needs no extra."""

# An in-process World uses this package and opens no socket. The modules that it imports therefore list aiohttp in
# ``__lazy_modules__``, which Python 3.15 follows, and use aiohttp only inside functions.
