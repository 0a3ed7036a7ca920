"""Scenario presets. Each enables the faults that trigger a planted bug, and little else."""

from __future__ import annotations

from agentworld_core.membership.directory import BYZANTINE
from tests.simulation.scenario import AMONG_LIARS_MS, CALM, MISJUDGEMENTS, RECOVERY_MS, NetworkConditions, Scenario
from tests.simulation.world import Adjust


def equal_weights(count: int) -> dict[str, int]:
    """Return ``count`` members of weight 1."""
    return {f"v{number}": 1 for number in range(count)}


def five_with_a_twin(scenario: Scenario) -> Scenario:
    """Use five validators, one of them Byzantine, with network partitions."""
    return scenario.with_(
        members=equal_weights(5),
        fault_model=BYZANTINE,
        faulty=("v4",),
        lies={},
        faults={"split": 1.0},
        conditions=CALM,
        every_ms=(1000, 4000),
        leaseless=True,
    )


def four_in_a_storm(scenario: Scenario) -> Scenario:
    """Use four honest validators with crashes, partitions, lease faults and an unreliable network."""
    return scenario.with_(
        members=equal_weights(4),
        fault_model=BYZANTINE,
        faulty=(),
        lies={},
        recovery_ms=RECOVERY_MS,
        conditions=NetworkConditions(loss=0.2, slow=0.3, garble=0.02),
        faults={"crash": 1.0, "lease-away": 0.7, "lease-lost": 0.3, "split": 0.5},
        drift=0.02,
        every_ms=(100, 2500),
    )


def four_in_a_disaster(scenario: Scenario) -> Scenario:
    """Add power failures of all nodes at once to ``four_in_a_storm``."""
    stormy = four_in_a_storm(scenario)
    return stormy.with_(leaseless=False, faults={**stormy.faults, "disaster": 1.0})


def four_on_slow_disks(scenario: Scenario) -> Scenario:
    """Use four honest validators with slow disks and frequent crashes."""
    stormy = four_in_a_storm(scenario)
    return stormy.with_(faults={"crash": 3.0, "slow-disk": 3.0}, conditions=NetworkConditions(), every_ms=(20, 500))


def losing_disks(count: int) -> Adjust:
    """Return a preset in which ``count`` honest validators suffer disk losses and network partitions."""

    def adjust(scenario: Scenario) -> Scenario:
        faults = {"lost-disk": 2.0, "stale-disk": 2.0, "split": 1.0, "isolate": 1.0, "crash": 0.3, "lease-lost": 0.3}
        stormy = four_in_a_storm(scenario).with_(members=equal_weights(count), faults=faults, every_ms=(100, 1000))
        return stormy.with_(conditions=NetworkConditions(loss=0.1), pauses_between_actions=(50, 400))

    return adjust


def four_and_a_revoked_twin(scenario: Scenario) -> Scenario:
    """Add a Byzantine validator, and the revocation of its key, to ``four_in_a_storm``."""
    stormy = four_in_a_storm(scenario)
    return stormy.with_(faulty=("v3",), faults={**stormy.faults, "revoke": 0.5})


def four_and_a_liar(*lies: str) -> Adjust:
    """Return a preset of four validators: one tells these lies, while isolation and crashes make others lag."""

    def adjust(scenario: Scenario) -> Scenario:
        stormy = four_in_a_storm(scenario)
        lie_weights = dict.fromkeys(lies, 1.0)
        return stormy.with_(
            faulty=("v3",),
            lies=lie_weights,
            lies_every_ms=(20, 200),
            faults={"isolate": 1.0, "crash": 0.5},
            conditions=NetworkConditions(loss=0.1),
        )

    return adjust


def unresponsive_leader(scenario: Scenario) -> Scenario:
    """Use four validators, one of which proposes nothing and never releases the lease."""
    lying = four_and_a_liar("keeps-the-lease")(scenario)
    return lying.with_(leaseless=False, faults={"lease-lost": 1.0, "crash": 1.0})


def four_and_a_whisperer(scenario: Scenario) -> Scenario:
    """Use four validators, one of which votes for no block and lures an isolated one to a far higher term."""
    lying = four_and_a_liar("whispers", "withheld-votes")(scenario)
    return lying.with_(
        leaseless=False, faults={"isolate": 1.0}, conditions=CALM, every_ms=(2000, 6000), recovery_ms=AMONG_LIARS_MS
    )


def unreliable_lease(scenario: Scenario) -> Scenario:
    """Use four validators, one of which votes for no block, while the lease is deleted and edited."""
    lying = four_and_a_liar("withheld-votes")(scenario)
    faults = {"lease-lost": 1.0, "lease-edit": 1.0, "isolate": 1.0, "crash": 1.0}
    return lying.with_(faults=faults, conditions=CALM, every_ms=(20, 500), leaseless=False)


def taking_turns_with_a_liar(scenario: Scenario) -> Scenario:
    """Use four validators that propose in rotation, one of which proposes invalid blocks."""
    return four_and_a_liar("invalid-blocks")(scenario).with_(leaseless=True)


def taking_turns_with_misjudgements(scenario: Scenario) -> Scenario:
    """Keep the drawn members and liars, let them propose in rotation, and make them give up rounds wrongly."""
    faults = dict.fromkeys((*MISJUDGEMENTS, "crash", "isolate"), 1.0)
    return scenario.with_(faults=faults, every_ms=(100, 1500), leaseless=True)


def changing_membership(scenario: Scenario) -> Scenario:
    """Use four honest validators on a reliable network, with constant membership changes."""
    stormy = four_in_a_storm(scenario)
    return stormy.with_(
        faults={"membership": 1.0}, conditions=NetworkConditions(), every_ms=(100, 600), leaseless=False
    )


def one_heavy_validator(scenario: Scenario) -> Scenario:
    """Use four validators, one of which has half of the total weight, with network partitions."""
    return four_in_a_storm(scenario).with_(members={"v0": 3, "v1": 1, "v2": 1, "v3": 1}, faults={"split": 1.0})


def flapping_lease_service(scenario: Scenario) -> Scenario:
    """Use four honest validators and a lease service that is unavailable about every other second."""
    stormy = four_in_a_storm(scenario)
    return stormy.with_(faults={"lease-away": 1.0}, conditions=CALM, every_ms=(500, 1500), leaseless=False)


def changing_leader(scenario: Scenario) -> Scenario:
    """Use four honest validators that keep losing the lease, so that some lock on a block and others do not."""
    stormy = four_in_a_storm(scenario)
    return stormy.with_(faults={"lease-lost": 1.0}, every_ms=(50, 300), leaseless=False)


def four_and_a_rare_twin(scenario: Scenario) -> Scenario:
    """Use four validators, one of them Byzantine, with few actions and delayed messages."""
    stormy = four_in_a_storm(scenario)
    return stormy.with_(
        faulty=("v3",),
        faults={"crash": 0.5, "isolate": 1.0},
        conditions=NetworkConditions(slow=0.3),
        every_ms=(1000, 4000),
        chaos_ms=5000,
        pauses_between_actions=(2000,),
    )


def frequent_handovers(scenario: Scenario) -> Scenario:
    """Use four honest validators that constantly hand the lease over."""
    stormy = four_in_a_storm(scenario)
    return stormy.with_(faults={"hand-over": 1.0}, conditions=CALM, every_ms=(300, 1500), leaseless=False)
