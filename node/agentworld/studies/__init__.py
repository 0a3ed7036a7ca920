"""Studies in which language models play in rounds. This module needs the package extra ``studies``."""

from __future__ import annotations

from importlib.util import find_spec

from agentworld_util.extras import how_to_install

if find_spec("mcp") is None:
    raise ModuleNotFoundError(f"a study needs the package mcp; install it{how_to_install('studies')}", name="mcp")

from agentworld.studies.errors import StudyDiffers, StudyStopped
from agentworld.studies.models import ModelFailed
from agentworld.studies.openai_model import OpenAIModel
from agentworld.studies.prompts import Turn
from agentworld.studies.runner import StudyResult
from agentworld.studies.study import Study
from agentworld.studies.turns import read_turns

__all__ = ["ModelFailed", "OpenAIModel", "Study", "StudyDiffers", "StudyResult", "StudyStopped", "Turn", "read_turns"]
