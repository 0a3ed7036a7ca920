"""Runs in a fork, and does what ``python SCRIPT ARGUMENTS`` or ``python -c CODE ARGUMENTS`` would do."""

import os
import sys
import types
from pathlib import Path


def main(script: str, *arguments: str) -> None:
    sys.path.remove(os.environ.pop("PYTHONPATH"))  # it only served to find this module
    if os.environ.get("PYTHONUNBUFFERED"):
        sys.stdout.reconfigure(line_buffering=True)
    module = sys.modules["__main__"] = types.ModuleType("__main__")
    if script == "-c":
        source, *arguments = arguments
        code = compile(source, "<string>", "exec")
        sys.path.insert(0, "")
    else:
        module.__file__ = os.path.abspath(script)
        code = compile(Path(script).read_bytes(), module.__file__, "exec")
        sys.path.insert(0, str(Path(script).resolve().parent))
    sys.argv[:] = [script, *arguments]
    exec(code, vars(module))


if __name__ == "__main__":
    main(*sys.argv[1:])
