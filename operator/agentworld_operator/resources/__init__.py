"""Helpers for a World's Kubernetes objects: names, labels, ownership, conditions and statuses."""
