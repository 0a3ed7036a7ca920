"""The deterministic state machine of a world: state tree, actions, events and kernel.

The kernel executes the actions of one block, which is called a step here, and turns them into events. This package does
not depend on consensus or networking. The state changes only by applying events, so replaying the event journal on the
genesis state gives the same state root as executing the actions.

Refusal and failure messages in this package are hashed into blocks. Rewording one breaks the replay of existing worlds.
"""
