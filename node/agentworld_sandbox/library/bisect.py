"""Python's ``bisect`` for rule scripts: binary search in sorted lists. See node/interpreter/ordering.c."""

from _bisect import bisect_left, bisect_right, insort_left, insort_right

bisect = bisect_right
insort = insort_right
