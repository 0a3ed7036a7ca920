"""Snapshots before the latest one: which of them stay on disk or go to the bucket, and how to find or rebuild them."""
