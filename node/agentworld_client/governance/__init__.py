"""Change a running world's modules and limits through proposals."""
