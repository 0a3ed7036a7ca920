"""Schemas, parsing and validation of the World, Validator and MembershipKey resources."""
