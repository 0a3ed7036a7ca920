"""The wasmtime implementation of the core's Sandbox protocol, and the build of Python scripts into modules."""

from agentworld_sandbox.sandbox import WasmSandbox

__all__ = ["WasmSandbox"]
