"""The HTTP API of a node: the gateway and control endpoints, health probes and metrics."""
