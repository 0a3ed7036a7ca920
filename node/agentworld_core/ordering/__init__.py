"""Ordering of actions: the mempool, fair scheduling, rate limits, and the lease that elects the sequencer.

The sequencer is the leader that orders actions into blocks. Nothing in this package performs I/O or reads a clock.
"""
