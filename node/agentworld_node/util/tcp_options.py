"""The numbers of optional TCP options, or None where the platform lacks one.

Portable builds of Python, such as conda-forge's, are compiled against old headers and lack some of Linux's constants.
"""

from __future__ import annotations

import socket
import sys

TCP_NOTSENT_LOWAT: int | None = 25 if sys.platform == "linux" else getattr(socket, "TCP_NOTSENT_LOWAT", None)
TCP_USER_TIMEOUT: int | None = 18 if sys.platform == "linux" else None
