"""Run the first argument as Python code. A fork server starts only modules, and has no equivalent of ``python -c``."""

import sys

if __name__ == "__main__":
    exec(sys.argv[1])
