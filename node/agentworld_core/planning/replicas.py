"""Build the Validator of a replica that exists or is a member, whether or not the World still asks for it."""

from __future__ import annotations

from agentworld_core.manifests.member_specs import ValidatorSpec
from agentworld_core.manifests.resources import Metadata, Validator, World
from agentworld_core.planning.topology import IMPLIED_LABEL, WORLD_LABEL


def build_replica(world: World, name: str) -> Validator:
    """Build the unedited Validator of a replica. It is planned as leaving if the number of replicas excludes it."""
    labels = {IMPLIED_LABEL: "true", WORLD_LABEL: world.name}
    spec = ValidatorSpec(world=world.name, validator_id=name, **vars(world.spec.validators.template))
    return Validator(metadata=Metadata(name=name, namespace=world.metadata.namespace, labels=labels), spec=spec)
