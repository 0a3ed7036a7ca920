"""Prepare the calls of one module within a block. The parts that its calls share are computed only once."""

from __future__ import annotations

from collections.abc import Sequence

from agentworld_core.world.modules.apply import Payload
from agentworld_core.world.modules.batching import BATCH_BYTES, BatchWindow
from agentworld_core.world.modules.isolation import RULE_ENTRY
from agentworld_core.world.modules.manifest import POST_EVENT, ModuleManifest
from agentworld_core.world.modules.output import InputTemplate, OutputParser, Trigger, random_seed
from agentworld_core.world.modules.sandbox import CallLimits, ModuleCall
from agentworld_core.world.modules.state_reader import reader_for
from agentworld_core.world.state import INSTRUMENTED_CODE, RANDOMNESS, ROWS, BlockTime, StateDraft


class Callee:
    """Builds the calls of a module in one block.

    ``start_fuel`` is charged for each call in addition to its own fuel. ``windows`` has the batching state by stage.
    """

    def __init__(
        self,
        module: ModuleManifest,
        draft: StateDraft,
        *,
        rules: int,
        clock: BlockTime,
        manifest_hash: str,
        prev_block_hash: str,
        start_fuel: int,
    ):
        self.module, self.start_fuel = module, start_fuel
        self.reader = reader_for(module, draft) if rules >= ROWS else None
        self.parser = OutputParser(module, rules)
        self.windows: dict[str, BatchWindow] = {}
        self.is_loaded = False
        self._rules, self._clock, self._manifest_hash = rules, clock, manifest_hash
        self._seed = random_seed(prev_block_hash, module.module_id) if rules >= RANDOMNESS else b""
        self._limits = self._limit_output(module.limits.max_output_bytes)
        self._instrumented = rules >= INSTRUMENTED_CODE
        self._templates: dict[str, InputTemplate] = {}

    def build_call(self, stage: str, trigger: Trigger, state: bytes) -> ModuleCall:
        """Build the call for one action or event."""
        data = (self._templates.get(stage) or self._template(stage, trigger)).fill([trigger], state)
        module = self.module
        return ModuleCall(module.wasm_hash, module.entry, data, self._limits, self.reader, None, self._instrumented)

    def build_batch_call(self, stage: str, triggers: Sequence[Trigger], state: bytes) -> ModuleCall:
        """Build a call for several triggers, which cannot read the world.

        It gets the fuel limit of a single call. If it succeeds, no trigger in it can have exceeded that limit.
        """
        module, max_bytes = self.module, self.module.limits.max_output_bytes
        data = self._template(stage, triggers[0]).fill(triggers, state)
        limits = self._limit_output(min(len(triggers) * max_bytes, max(BATCH_BYTES, max_bytes)))
        return ModuleCall(module.wasm_hash, module.batch_entry, data, limits, None, None, self._instrumented)

    def build_rule_call(self, event: Trigger, state: bytes, rule: Payload) -> ModuleCall:
        """Build a call that runs one of the module's rules for an event. An empty ``rule`` asks for their names."""
        data = self._template(POST_EVENT, event).for_rule(event, state, rule)
        return ModuleCall(self.module.wasm_hash, RULE_ENTRY, data, self._limits, self.reader, None, self._instrumented)

    def _limit_output(self, output_bytes: int) -> CallLimits:
        limits = self.module.limits
        return CallLimits(fuel=limits.max_gas, memory_bytes=limits.max_mem_bytes, output_bytes=output_bytes)

    def _template(self, stage: str, trigger: Trigger) -> InputTemplate:
        """Return the template for a stage, whose triggers are either all actions or all events."""
        if stage not in self._templates:
            self._templates[stage] = InputTemplate(
                self.module,
                trigger.noun,
                stage=stage,
                clock=self._clock,
                manifest_hash=self._manifest_hash,
                seed=self._seed,
                floats=self.module.has_floats(self._rules),
                ordered=self.module.keeps_order(self._rules),
            )
        return self._templates[stage]
