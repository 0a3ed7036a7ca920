"""Bring AgentKeys into effect through governance, for the operator and the supervisor. Start reading at ``assign``."""
