"""Schemas, parsing and validation of the custom resources."""
