"""The instance of ``libc.wasm`` lives as long as its process."""

import subprocess
import sys

# At exit, Python clears the modules that are still referenced, in the reverse order of their imports.
PROGRAM = """
import os, sys, wasmtime
from agentworld_sandbox.libc import load_function
sys.kept, os.kept = (os, wasmtime._ffi), load_function("exp")
"""


def test_a_program_that_keeps_a_function_until_its_exit_prints_no_traceback():
    result = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=False)
    assert (result.returncode, result.stderr) == (0, "")
