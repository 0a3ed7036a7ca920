"""Deployment of rule modules, shared by the operator, the supervisor and ``agentworld dev``."""
