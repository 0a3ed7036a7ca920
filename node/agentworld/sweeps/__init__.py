"""The parts of ``batch_run``: executing runs, identifying them, and keeping their results."""
