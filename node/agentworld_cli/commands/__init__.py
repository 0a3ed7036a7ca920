"""The commands of ``agentworld``: ``agentworld NAME`` is implemented in ``NAME.py``.

Importing a module registers its command. The docstring of a command function is its ``--help`` text, and its entry in
docs/reference/cli.md. Shared code belongs in the parent package; a command module imports another one only to run that
command.
"""
