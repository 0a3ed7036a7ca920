"""Mark the message of a problem that could not be checked again. See ``known_problems``."""

_LAST_KNOWN = ". This is the last known state"


def as_last_known(message: str, cause: str) -> str:
    """Return the message of a problem that could not be checked again, followed by the cause of that."""
    return f"{message}{_LAST_KNOWN}, {cause}"


def is_last_known(message: str) -> bool:
    """Return whether the first problem in the message of a condition could not be checked again."""
    return _LAST_KNOWN in message.partition(". Also ")[0]
