"""The reports of nodes about themselves, as commands and control planes read them."""
