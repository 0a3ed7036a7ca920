"""The ``python`` of a session: ``python -IS fork_client.py SOCKET SERVER ARGUMENTS``. See ``forked_programs``.

It runs for every command, so it imports only built-in modules. ``socket`` and ``signal`` would double its time.
"""

import _signal
import _socket
import marshal
import os
import sys

FORWARDED_SIGNALS = (_signal.SIGINT, _signal.SIGTERM)


def needs_interpreter(arguments):
    """Return whether Python's options or variables ask for something that a fork cannot provide."""
    has_options = not arguments or (arguments[0].startswith("-") and arguments[0] != "-c")
    return has_options or any(name.startswith("PYTHON") and name != "PYTHONUNBUFFERED" for name in os.environ)


def forward_signal(pid, number):
    try:
        os.killpg(pid, number)
    except ProcessLookupError:  # the process has exited, and its code is on the way
        return


def main(address, server, *arguments):
    if needs_interpreter(arguments):
        os.execv(sys.executable, [sys.executable, *arguments])
    _signal.pthread_sigmask(_signal.SIG_BLOCK, FORWARDED_SIGNALS)  # until there is a process to receive them
    connection = _socket.socket(_socket.AF_UNIX)
    connection.connect(address)
    streams = b"".join(stream.to_bytes(4, sys.byteorder) for stream in range(3))
    connection.sendmsg([b"\0"], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, streams)])
    connection.sendall(marshal.dumps((server, arguments, dict(os.environ), os.getcwd())))
    with open(connection.detach(), "rb") as answers:
        pid = int(answers.readline())
        for number in FORWARDED_SIGNALS:
            _signal.signal(number, lambda received, _: forward_signal(pid, received))
        _signal.pthread_sigmask(_signal.SIG_UNBLOCK, FORWARDED_SIGNALS)
        code = int(answers.readline())
    os._exit(code if code >= 0 else 128 - code)  # as a shell reports a signal


if __name__ == "__main__":
    main(*sys.argv[1:])
