"""The ledger: building, executing and validating blocks, and the chain state that they produce.

Nothing in this package performs I/O. A *directory* is always the membership directory, which lists the validators and
governance keys of an epoch. A *beat* is the periodic timer event of a world. A *step* is the kernel's execution of one
block.
"""
