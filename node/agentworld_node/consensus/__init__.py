"""The I/O side of consensus: drive the consensus engine, and build and validate blocks."""
