"""The interface between the command line and the two cluster providers, local and kind."""

from pathlib import Path
from typing import Protocol


class Provider(Protocol):
    """The operations on one named cluster. ``kind`` is the provider's name: "local" or "kind"."""

    kind: str

    def missing_prerequisites(self) -> list[str]:
        """Return everything that prevents building and running a cluster here, each with its remedy."""

    def up(self, nodes: int) -> None:
        """Start the cluster with the given number of schedulable nodes, or report that it is already running."""

    def down(self, *, purge: bool) -> None:
        """Stop the cluster if it is running. With ``purge``, also delete its state directory."""

    def build(self) -> None:
        """Build or locate the programs that the cluster needs, without starting it."""

    def image(self, targets: list[str], tag: str) -> list[str]:
        """Build targets of our Dockerfile and return the image names."""

    def save(self, image: str, target: Path) -> None:
        """Export an image to the archive file ``target``."""

    def load(self, images: list[str]) -> None:
        """Load images into every node. Each item is an image name or the path of an archive."""

    def status(self) -> bool:
        """Print the cluster's status, and return whether it is running and all nodes are ready."""

    def logs(self, component: str | None, *, lines: int, follow: bool) -> None:
        """Print the last lines of a component's log, or list the components if ``component`` is None."""

    def fault(self, action: str, component: str) -> None:
        """Inject a fault into a component: "kill", "freeze" or "thaw". Raise ClusterError if that is not possible."""

    def kubeconfig(self) -> Path:
        """Return the path of the admin kubeconfig. Raise ClusterError if the cluster does not exist."""

    def program(self, name: str) -> str:
        """Return the path of the kubectl or helm executable."""
