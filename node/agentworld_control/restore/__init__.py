"""Back up a world's keys to its bucket, and restore a world from there."""
