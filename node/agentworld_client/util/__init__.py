"""Clocks, files and operating-system errors."""
