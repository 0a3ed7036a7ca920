"""Keep the C library's heap from holding memory that the process no longer uses."""

from __future__ import annotations

import ctypes

_TRIM_THRESHOLD, _MMAP_THRESHOLD = -1, -3  # mallopt parameters from glibc's malloc.h
# Each read from a TLS stream allocates 256 KiB for a moment. Below these limits, that costs no system calls.
_LARGE_ALLOCATION_BYTES = 272 * 1024
_FREE_HEAP_BYTES = 1024 * 1024


def tune_malloc() -> None:
    """Make glibc return the memory of large objects to the system as soon as they are freed.

    By default, glibc raises its mmap threshold after the first large allocation is freed. Later large objects then
    share the heap with small ones, and fragmentation grows for about an hour. This does nothing if the C library has no
    ``mallopt``.
    """
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None:
        mallopt(_MMAP_THRESHOLD, _LARGE_ALLOCATION_BYTES)
        mallopt(_TRIM_THRESHOLD, _FREE_HEAP_BYTES)


def trim_heap() -> None:
    """Return the free pages inside glibc's heap to the system. glibc's ``free`` returns only the heap's end.

    This does nothing if the C library has no ``malloc_trim``.
    """
    malloc_trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if malloc_trim is not None:
        malloc_trim(0)
