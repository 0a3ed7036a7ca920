"""Observe which files, environment variables and subprocesses a run uses, and report them to its tracker.

Python's audit events cover most accesses. An audit hook cannot be removed, so it is added only by the first sweep.
While a run is in progress, these functions are wrapped as well:

- ``os.stat``, which tests whether a file exists;
- ``os.path.expanduser``, through which PyArrow passes a path before its native code opens it;
- the lookup in ``os.environ``, and the sending on a socket, which may have been connected before the run;
- ``sqlite3.connect``, to tell the sweep's own writes to a database from those of another program.
"""

from __future__ import annotations

import functools
import glob
import importlib.util
import inspect
import os
import re
import socket
import ssl
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from types import FrameType
from typing import Any, NamedTuple
from urllib.parse import unquote, urlsplit

from agentworld.file_tracking import Access, Tracker, find_trackers, untracked
from agentworld.sweeps.native_calls import watching_calls
from agentworld.sweeps.sources import OUR_PACKAGES, is_in_library, is_installed

_Accesses = Iterable[tuple[Access, Any]]
# These modules read files for their own purposes, such as tracebacks, caches and monitoring.
_HOUSEKEEPING = (
    *("agentworld_sandbox", "agentworld.sweeps.inputs", "agentworld.sweeps.sources", "agentworld.sweeps.memory"),
    *("coverage", "ctypes.util", "distributed", "importlib.metadata", "inspect", "ipykernel"),
    *("IPython", "mimetypes", "platform", "psutil", "traceback", "uuid", "warnings", "_py_warnings", "zict"),
)
_HOUSEKEEPING_FUNCTIONS = ("shutil._rmtree", *(f"{name}." for name in _HOUSEKEEPING))
# A new key must not repeat runs that were paid for, and a result must not hold even the hash of a password.
_CREDENTIAL = re.compile(r"(API_?KEY|ACCESS_KEY(_ID)?|SECRET(_KEY)?|TOKEN|PASSWORD)$", re.IGNORECASE)
_ENVIRONMENT_READERS = ("os.", "collections.abc.", "_collections_abc.", f"{os.path.__name__}.expandvars")
_SYSTEM_PATHS = ("/proc/", "/sys/", "/dev/null", "/dev/urandom", "/etc/ssl/")
_lock = threading.Lock()
_wrappers = ExitStack()
_observers: list[None] = []
_add_audit_hook = functools.cache(sys.addaudithook)


class _Caller(NamedTuple):
    """The innermost package outside the standard library, and the functions from there to the access."""

    package: str
    functions: list[str]

    def is_in(self, *prefixes: str) -> bool:
        return any(function.startswith(prefixes) for function in self.functions)

    @property
    def write(self) -> Access:
        return "update" if self.package in OUR_PACKAGES else "modify"


@contextmanager
def observing() -> Iterator[None]:
    """Keep the hooks in place inside this context."""
    with _lock:
        _add_audit_hook(_on_event)
        if not _observers:
            _wrappers.enter_context(watching_calls())
            _wrap(os, "stat")
            _wrap(os.path, "expanduser")
            _wrap(type(os.environ), "__getitem__")
            _wrap(socket.socket, "send")
            _wrap(socket.socket, "sendall")
            _wrap(ssl.SSLSocket, "send")
            _wrap_sqlite()
        else:  # a run in progress has switched off the places that it has passed
            sys.monitoring.restart_events()
        _observers.append(None)
    try:
        yield
    finally:
        with _lock:
            _observers.pop()
            if not _observers:
                _wrappers.close()


def _wrap(module: object, name: str) -> None:
    original = getattr(module, name)

    @functools.wraps(original)
    def wrapper(path: Any, *arguments: Any, **options: Any) -> Any:
        if options.get("dir_fd") is None:
            _on_event(name, (path, *arguments))
        return original(path, *arguments, **options)

    for functions in (os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks):
        if original in functions:  # shutil looks for os.stat in these sets
            functions.add(wrapper)
            _wrappers.callback(functions.discard, wrapper)
    _wrappers.callback(setattr, module, name, original)
    setattr(module, name, wrapper)


def _wrap_sqlite() -> None:
    sqlite = sys.modules.get("sqlite3")
    if sqlite is None or not hasattr(sqlite, "connect"):  # another thread may be importing it
        return
    original = sqlite.connect
    writes = sqlite.SQLITE_INSERT, sqlite.SQLITE_UPDATE, sqlite.SQLITE_DELETE, sqlite.SQLITE_TRANSACTION

    @functools.wraps(original)
    def connect(database: Any, *arguments: Any, **options: Any) -> Any:
        def authorize(action: int, name: str | None, value: str | None, *_: object) -> Any:
            if action == sqlite.SQLITE_ATTACH and name != "":  # the name is None if it is a parameter of the query
                _on_event("sqlite3.connect", (name, "database") if name else ("sqlite3", "native"))
            if action in writes or (value and str(name).lower() in ("journal_mode", "user_version")):
                _on_event("sqlite3.connect", (database, "modify"))
            return sqlite.SQLITE_OK

        connection = original(database, *arguments, **options)
        connection.set_authorizer(authorize)
        _on_event("sqlite3.connect", (database, "connection"))
        return connection

    for module in (vars(sqlite), vars(sqlite.dbapi2)):
        _wrappers.callback(module.update, connect=module["connect"])
        module["connect"] = connect


def _on_event(event: str, arguments: tuple[Any, ...]) -> None:
    # An audit hook outlives its module, whose variables Python sets to None at exit.
    if not _EVENTS or event not in _EVENTS or not (trackers := find_trackers()):
        return
    with untracked():
        caller = _find_caller(inspect.currentframe())
        if caller.is_in(*_HOUSEKEEPING_FUNCTIONS):
            return
        if caller.is_in("agentworld.studies."):  # a study that has replayed its answers may have to ask next time
            _report(trackers, "service", "study")
        try:
            for access, target in _EVENTS[event](caller, *arguments):
                _report(trackers, access, target)
        except (OSError, ValueError) as error:  # an error of a hook would fail the model's own call
            _report(trackers, "unknown", f"an access to a file ({error})")


def _report(trackers: tuple[Tracker, ...], access: Access, target: object) -> None:
    path = os.fsdecode(target) if isinstance(target, str | bytes | os.PathLike) else ""
    belongs_to_system = os.path.isabs(path) and (path.startswith(_SYSTEM_PATHS) or is_in_library(path))
    if path and (access == "subprocess" or not belongs_to_system):
        for tracker in trackers:
            tracker.note(access, path)


def _find_caller(frame: FrameType | None) -> _Caller:
    functions: list[str] = []
    found = None
    while frame is not None:
        module = str(frame.f_globals.get("__name__"))
        package = module.partition(".")[0]
        if found not in (None, package) and not (found in OUR_PACKAGES and package == "agentworld_sandbox"):
            break
        if module != __name__:
            if not is_installed(module, frame.f_globals.get("__file__")):
                return _Caller(package, functions)
            functions.append(f"{module}.{frame.f_code.co_qualname}")
            if package not in sys.stdlib_module_names:
                found = package
        frame = frame.f_back
    return _Caller(found or "", functions)


def _on_open(caller: _Caller, target: Any, _mode: object, flags: int) -> _Accesses:
    if caller.is_in("multiprocessing.popen_", "joblib.externals.loky.backend.popen_"):  # spawning has no event
        yield "subprocess", "multiprocessing"
    if isinstance(target, int) or os.path.isdir(path := os.fsdecode(target)):
        return
    if "__pycache__" in path or ".pyc" in os.path.basename(path):
        if path.endswith(f".{sys.implementation.cache_tag}.pyc") and caller.is_in("importlib._bootstrap"):
            yield "code", importlib.util.source_from_cache(path)
    elif caller.is_in("dbm.whichdb"):  # shelve reads the header, and native code may then write the file
        yield "database", path
    elif flags & (os.O_TRUNC | os.O_EXCL) or (flags & os.O_CREAT and not os.path.exists(path)):
        yield from ((caller.write, path), ("create", path))
    else:
        if not flags & os.O_WRONLY:
            yield "code" if path.endswith(".py") and caller.is_in("importlib._bootstrap") else "file", path
        if flags & (os.O_WRONLY | os.O_RDWR):
            yield caller.write, path


def _on_rename(caller: _Caller, source: Any, target: Any, *_: object) -> _Accesses:
    if not caller.is_in("importlib._bootstrap"):
        yield from (("data", source), (caller.write, source), (caller.write, target), ("create", target))


def _on_stat(caller: _Caller, path: Any) -> _Accesses:
    if caller.is_in("agentworld.sources.") or not caller.is_in("os.makedirs", "pathlib.Path.resolve", *OUR_PACKAGES):
        yield "path", path


def _on_listing(caller: _Caller, path: Any) -> _Accesses:
    is_glob = caller.is_in("glob.", "pathlib.Path.glob", "pathlib.Path.rglob")
    if not (is_glob or isinstance(path, int) or caller.is_in("importlib._bootstrap")):
        yield from _on_path_glob(caller, path or ".", "*")


def _on_path_glob(caller: _Caller, root: Any, pattern: Any) -> _Accesses:
    if caller.package not in OUR_PACKAGES:  # a study lists its own output
        yield "pattern", os.path.join(glob.escape(os.fsdecode(root)), os.fsdecode(pattern))


def _on_native_path(caller: _Caller, path: Any) -> _Accesses:
    if caller.functions == ["pyarrow.util._stringify_path"] or caller.package in ("polars", "xarray"):
        # No frame tells whether the file is read or written.
        yield "database", os.path.expanduser(path)
    elif caller.package == "pyarrow":
        is_write = any("write" in function.lower() for function in caller.functions)
        yield "modify" if is_write else "data", os.path.expanduser(path)


def _on_database(_caller: _Caller, database: Any, access: Access = "database") -> _Accesses:
    path = os.fsdecode(database)
    if path != ":memory:":
        yield access, unquote(urlsplit(path).path) if path.startswith("file:") else path


def _on_getenv(caller: _Caller, _environment: Any, name: Any) -> _Accesses:
    # Libraries read variables such as TMPDIR and DISPLAY, which differ between jobs and do not affect results.
    is_read_by_model = all(function.startswith(_ENVIRONMENT_READERS) for function in caller.functions)
    if _CREDENTIAL.search(os.fsdecode(name)):  # native code may send it through a socket that no hook sees
        yield "service", "credential"
    elif is_read_by_model or name == "OPENAI_BASE_URL":
        yield "environment", name


def _on_send(caller: _Caller, connection: Any, *_: object) -> _Accesses:
    # An event loop wakes itself through a local socket, and a Dask worker reports to its scheduler through Tornado.
    if connection.family in (socket.AF_INET, socket.AF_INET6) and caller.package != "tornado":
        yield "service", "network"


def _on_subprocess(caller: _Caller, program: Any = "fork", *_: object) -> _Accesses:
    is_import = any(function.endswith(".<module>") for function in caller.functions)  # a library probes the machine
    if caller.package not in OUR_PACKAGES and not is_import:
        yield "subprocess", os.fsdecode(program or "shell").strip().partition(" ")[0]


_EVENTS: dict[str, Callable[..., _Accesses]] = {
    "open": _on_open,
    "__getitem__": _on_getenv,
    "stat": _on_stat,
    "expanduser": _on_native_path,
    "sqlite3.connect": _on_database,
    "socket.connect": lambda caller, *_: [] if caller.package == "tornado" else [("service", "network")],
    "os.mkdir": lambda caller, path, *_: [(caller.write if os.path.exists(path) else "create", path)],
    "glob.glob/2": lambda caller, pattern, _recursive, root, *_: _on_path_glob(caller, root or "", pattern),
    "pathlib.Path.glob": _on_path_glob,
    "pathlib.Path.rglob": lambda caller, root, pattern: _on_path_glob(caller, root, f"**/{pattern}"),
    **dict.fromkeys(("os.rename", "os.link"), _on_rename),
    **dict.fromkeys(("os.remove", "os.truncate", "shutil.rmtree"), lambda caller, path, *_: [(caller.write, path)]),
    **dict.fromkeys(("send", "sendall", "socket.sendto", "socket.sendmsg"), _on_send),
    **dict.fromkeys(("os.listdir", "os.scandir"), _on_listing),
    **dict.fromkeys(("subprocess.Popen", "os.system", "os.posix_spawn", "os.fork"), _on_subprocess),
}
