"""Internal helpers for clocks, files, text and operating system errors."""
