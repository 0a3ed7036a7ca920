"""The fuel limit and the state limit that a World declares, which a control plane sets through proposals."""
