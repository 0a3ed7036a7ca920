"""Alerting logic: when alerts are raised, repeated and resolved, and when undelivered ones are sent again."""
