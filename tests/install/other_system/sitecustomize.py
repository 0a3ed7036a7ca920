"""Imitate macOS by hiding Linux-only features from every Python process that has this directory on its path."""

import os
import socket
import sys

for module, names in (
    (os, "O_DIRECT O_TMPFILE eventfd fdatasync memfd_create pidfd_open pipe2 posix_fallocate sched_getaffinity waitid"),
    (socket, "TCP_INFO TCP_KEEPIDLE TCP_USER_TIMEOUT"),
):
    for name in names.split():
        vars(module).pop(name, None)
os.process_cpu_count = os.cpu_count  # Python's own fallback without sched_getaffinity


def hide_proc(event, arguments):
    if event in ("open", "os.listdir", "os.scandir") and str(arguments[0]).startswith("/proc"):
        raise FileNotFoundError(2, "No such file or directory", arguments[0])


sys.addaudithook(hide_proc)
