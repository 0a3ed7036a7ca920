"""Schemas, parsing and validation of the World, Validator, MembershipKey and WorldModule resources."""
