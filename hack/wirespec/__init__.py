"""Generators for the wire protocol reference, its test vectors, and other documentation derived from the code."""
