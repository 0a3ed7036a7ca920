"""Present messages, state and events as JSON, table rows and sentences."""
