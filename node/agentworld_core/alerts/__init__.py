"""Alerting logic: when alerts are raised, repeated and resolved, and when dead letters are redelivered."""
