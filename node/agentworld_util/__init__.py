"""Clocks, files, certificates, text and operating system errors, for every package above the core."""
