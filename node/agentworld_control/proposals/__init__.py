"""Governance proposals that a control plane makes for a WorldModule or an AgentKey: read, plan, submit and report."""
