"""Notice that a run calls native code, which can open files without any hook seeing it.

No list of native readers would be complete, so all native code counts unless it is known to leave files to Python.
An import alone does not count, because a notebook or a worker has loaded many libraries that the model never uses.
``sys.monitoring`` reports the first call at each place in the code, and is then switched off for that place, so that a
loop runs at full speed.
"""

from __future__ import annotations

import builtins
import functools
import inspect
import sys
import types
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.machinery import EXTENSION_SUFFIXES
from types import BuiltinFunctionType, CodeType, FrameType, FunctionType, MethodDescriptorType, MethodType
from typing import Any

from agentworld.file_tracking import find_trackers, untracked
from agentworld.sweeps.sources import OUR_PACKAGES, is_installed, list_namespaces

# These packages read no data files, or the hooks see their paths.
_TRANSPARENT = {
    *("numpy", "scipy", "pandas", "pyarrow", "polars", "_polars_runtime_32", "sklearn", "statsmodels", "shapely"),
    *("numba", "llvmlite", "threadpoolctl", "matplotlib", "contourpy", "kiwisolver", "PIL", "sqlalchemy", "greenlet"),
    *("yaml", "orjson", "msgpack", "msgspec", "pydantic_core", "jiter", "rpds", "regex", "markupsafe", "tiktoken"),
    *("aiohttp", "multidict", "yarl", "frozenlist", "propcache", "charset_normalizer", "websockets", "cryptography"),
    *("psutil", "zmq", "tornado", "coverage"),
}
_EXCEPTIONS = ("pyarrow.lib.memory_map", "pyarrow.lib.OSFile", "scipy.io._fast_matrix_market")
_BUILT_IN = {id(value) for value in (*vars(builtins).values(), *vars(types).values())}
_TOOL_IDS = (4, 3)  # Python reserves the others for debuggers, coverage, profilers and optimizers


@contextmanager
def watching_calls() -> Iterator[None]:
    """Report the calls of native code inside this context."""
    monitoring = sys.monitoring
    tool = next((tool for tool in _TOOL_IDS if monitoring.get_tool(tool) is None), None)
    if tool is None:
        raise RuntimeError("a sweep needs a free tool ID of sys.monitoring; run it without the tools that use 3 and 4")
    monitoring.use_tool_id(tool, "agent-world")
    try:
        monitoring.register_callback(tool, monitoring.events.CALL, _on_call)
        monitoring.set_events(tool, monitoring.events.CALL)
        yield
    finally:
        monitoring.free_tool_id(tool)


def _on_call(_code: CodeType, _offset: int, function: object, _argument: object) -> object:
    if type(function) is not FunctionType and (frame := inspect.currentframe()) and (caller := frame.f_back):
        package = _find_native_package(function, caller)
        if package and _is_called_by_model(caller):
            trackers = find_trackers()
            with untracked():
                for tracker in trackers:
                    tracker.note("native", package)
    return sys.monitoring.DISABLE


def _find_native_package(function: object, caller: FrameType) -> str | None:
    """Return the package of a callable, if it has native code that may read files."""
    name = _find_name(function)
    package = name.partition(".")[0]
    if package == "ctypes" and type(function).__name__ in ("_FuncPtr", "CFunctionType"):
        return None if str(caller.f_globals.get("__name__")).partition(".")[0] in _TRANSPARENT else package
    if name.startswith(_EXCEPTIONS):
        return package
    if package in sys.stdlib_module_names or package in _TRANSPARENT:
        return None
    return package.lstrip("_") if package in _list_native_packages(len(sys.modules)) else None


def _find_name(function: object) -> str:
    """Return the dotted name of a callable or of its class, without running the ``__getattr__`` of a proxy."""
    if type(function) is functools.partial:
        return _find_name(function.func)
    if type(function) is MethodType:
        return _find_name(function.__func__)
    if type(function) is MethodDescriptorType:
        return _find_name(function.__objclass__)
    if type(function) is BuiltinFunctionType and not function.__module__:
        return _find_name(function.__self__)
    is_named = issubclass(type(function), type | BuiltinFunctionType)
    is_named |= type(function).__name__ in ("cython_function_or_method", "instancemethod", "nb_func", "nb_method")
    owner = function if is_named else type(function)
    module, name = getattr(owner, "__module__", ""), getattr(owner, "__name__", "")
    if module == "builtins" and id(owner) not in _BUILT_IN:  # the default for a class that is written in C or Rust
        extensions = _list_extensions(len(sys.modules)).items()
        module = next((other for other, namespace in extensions if namespace.get(name) is owner), module)
    return f"{module}.{name}"


@functools.lru_cache(maxsize=1)
def _list_extensions(_module_count: int) -> dict[str, dict[str, Any]]:
    suffixes = tuple(EXTENSION_SUFFIXES)
    return {name: names for name, names in list_namespaces().items() if str(names.get("__file__")).endswith(suffixes)}


@functools.lru_cache(maxsize=1)
def _list_native_packages(module_count: int) -> set[str]:
    packages = {name.partition(".")[0] for name in _list_extensions(module_count)}
    # An extension such as _duckdb may label its functions with the package that wraps it. OpenCV hides its extension.
    return packages | {package.lstrip("_") for package in packages} | {"cv2"}


def _is_called_by_model(frame: FrameType | None) -> bool:
    """Return whether a call serves the model, and not agent-world, an import, or a library's thread or finalizer."""
    while frame is not None:
        module = str(frame.f_globals.get("__name__"))
        if module == "agentworld.sweeps.runs":
            return frame.f_code.co_name in ("_perform", "_to_rows")
        if not is_installed(module, frame.f_globals.get("__file__")):
            return True
        if module.partition(".")[0] in OUR_PACKAGES or module.startswith("importlib."):
            return False
        if frame.f_code.co_name == "__del__" or module == "weakref":  # a collection can interrupt any code
            return False
        frame = frame.f_back
    return False
