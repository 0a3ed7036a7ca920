"""The ``kubectl agentworld`` plugin."""
