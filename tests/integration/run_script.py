"""Run a script like ``python SCRIPT ARGUMENTS``, for a fork server, which starts only modules."""

import runpy
import sys
from pathlib import Path

if __name__ == "__main__":
    script = Path(sys.argv.pop(1)).absolute()
    sys.path.insert(0, str(script.parent))
    runpy.run_path(str(script), run_name="__main__")
