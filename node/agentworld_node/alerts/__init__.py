"""A node's alerting: fault detection, the durable alert queue, and delivery to sinks."""
