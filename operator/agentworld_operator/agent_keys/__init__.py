"""Reconcile of AgentKeys, which replace the keys of agents and ban agents. Start reading at ``reconcile``."""
