"""Ordering of actions: the mempool, fair scheduling, rate limits, and the lease that elects the leader.

The leader is the validator that orders actions into blocks. Nothing in this package performs I/O or reads a clock.
"""
