"""Helpers of ``agentworld debug``. The rules are run by ``agentworld.debugging``."""
