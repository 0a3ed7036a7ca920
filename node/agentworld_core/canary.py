"""The contract between the operator's canary pod and the command that it runs."""

REQUIRED_FORMAT_VARIABLE = "AGENTWORLD_REQUIRED_DATA_FORMAT"
"""Makes ``agentworld version`` fail unless it can read this data format. Unlike an option, 0.1.0 ignores a variable."""
