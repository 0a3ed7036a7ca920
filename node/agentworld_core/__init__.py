"""The sans-I/O logic of agent-world: no I/O, no clock, no randomness and no ``await``.

Functions receive the current time and all other input as arguments, and return the actions for the caller to perform.
The same code can therefore run in the node, the operator, the verifier and the simulator.
"""
