"""Operating system errors become one-sentence ``system_refused`` errors and are not logged repeatedly."""

import asyncio
import errno
import logging
import socket

from agentworld_util.os_errors import LoopErrorHandler, reason_of, system_refused


def test_os_error_message_has_its_cause_path_and_remedy(text_snapshot):
    error = PermissionError(errno.EACCES, "Permission denied", "/data/log")
    refused = system_refused(error)
    assert (refused.field, refused.message, refused.value) == ("path", "Permission denied", "/data/log")
    assert refused.remedy == text_snapshot
    assert reason_of(OSError(errno.EADDRINUSE, "error while attempting to bind")) == "Address already in use"
    assert reason_of(socket.gaierror(-2, "Name or service not known")) == "Name or service not known"


async def test_loop_handler_logs_repeated_os_errors_once_and_ignores_client_disconnects(caplog):
    loop, errors = asyncio.get_running_loop(), LoopErrorHandler()
    with caplog.at_level(logging.INFO):
        for _ in range(100):
            full = OSError(errno.EMFILE, "Too many open files")
            errors.handle(loop, {"message": "accept", "exception": full})
            errors.handle(loop, {"message": "write", "exception": ConnectionResetError()})
        (message,) = caplog.messages
        assert message.startswith("accept: Too many open files; ")
        assert "ulimit -n" in message
        errors.handle(loop, {"message": "a task failed", "exception": ValueError("nobody thought of it")})
    assert "nobody thought of it" in caplog.text
