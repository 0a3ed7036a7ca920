"""The entry points up to 0.4.0. The scripts of an editable installation still import them after ``git pull``."""

from agentworld_cli import kubectl_plugin, main  # noqa: F401
