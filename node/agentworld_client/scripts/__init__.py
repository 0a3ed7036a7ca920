"""Facts and advice about rule scripts that need no sandbox."""
