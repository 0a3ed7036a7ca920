"""Tendermint consensus as a state machine without I/O, with commit certificates and equivocation evidence.

Start with ``engine`` (the interface), ``events`` (its inputs and outputs) and ``height`` (the voting rules). The
protocol is specified in docs/develop/consensus-protocol.md.

Terms used in this package:

- *directory*: the membership directory, which lists the validators of an epoch with their keys and voting weights.
- *leader*: the validator that orders actions. It holds a lease, and every change of the holder raises the *term*.
- *round*: the pair (term, attempt), compared in this order.
- *f + 1 weight*: the smallest voting weight that must include an honest validator.
- *polka*: a quorum of prevotes for one block in one round.
- *nil*: a vote for no block. Its ``block_hash`` is None.
"""
