"""Load the code of active modules from the state into the sandbox, and call it there."""

from __future__ import annotations

from agentworld_core.errors import HashMismatch
from agentworld_core.world.modules.apply import read_artifact
from agentworld_core.world.modules.manifest import ModuleManifest
from agentworld_core.world.modules.module_table import open_table
from agentworld_core.world.modules.sandbox import CallResult, InvalidModule, ModuleCall, Sandbox, SandboxFault
from agentworld_core.world.state import INSTRUMENTED_CODE, StateDraft, read_rules
from agentworld_core.world.tree import Tree

LOAD_ATTEMPTS = 8


def warm_up(tree: Tree, sandbox: Sandbox) -> int:
    """Load all active modules of a state into the sandbox, in order of their ids, and return their number.

    Raises SandboxFault for the first module that cannot be loaded.
    """
    table = open_table(tree)
    modules = () if table is None else table.modules
    for module in modules:
        load_module(tree, sandbox, module, instrumented=read_rules(tree) >= INSTRUMENTED_CODE)
    return len(modules)


def load_and_call(
    tree: Tree, sandbox: Sandbox, module: ModuleManifest, call: ModuleCall, *, was_loaded: bool = False
) -> CallResult:
    """Load a module if necessary, and make a call of it. Raises CallFailed or SandboxFault.

    The sandbox is shared and may evict the code between loading and calling, so both are retried.
    """
    for _ in range(LOAD_ATTEMPTS):
        if not was_loaded:
            load_module(tree, sandbox, module, instrumented=call.instrumented)
        try:
            return sandbox.call(call)
        except KeyError:
            was_loaded = False
    raise SandboxFault("the sandbox lost the module's code after loading it", field="artifact", value=module.wasm_hash)


def load_module(tree: Tree, sandbox: Sandbox, module: ModuleManifest, *, instrumented: bool) -> None:
    """Load a module's code from the state into the sandbox, unless it is already loaded.

    Raises SandboxFault if the code is missing from the state or the sandbox rejects it.
    """
    if sandbox.has(module.wasm_hash, instrumented=instrumented):
        return
    code = read_artifact(StateDraft(tree), module.wasm_hash)
    if code is None:
        raise SandboxFault(
            "the code of an active module is missing from the state", field="artifact", value=module.wasm_hash
        )
    try:
        sandbox.load(module.wasm_hash, code, instrumented=instrumented)
    except (InvalidModule, HashMismatch) as error:
        # The code passed this check when it was registered, so this node's sandbox differs from that of the other
        # nodes. That is a fault of this node, and must not be recorded as a failed call.
        raise SandboxFault(
            f"the sandbox rejected the code of an active module: {error}", field="artifact", value=module.wasm_hash
        ) from error
