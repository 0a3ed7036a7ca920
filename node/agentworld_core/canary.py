"""The contract between the operator's canary pod and the ``agentworld version`` command that it runs.

Before the operator replaces a validator's pod, it runs a canary pod to check that the new configuration can start.
"""

REQUIRED_FORMAT_VARIABLE = "AGENTWORLD_REQUIRED_DATA_FORMAT"
"""If this environment variable is set, ``agentworld version`` fails unless it can read the given data format."""
