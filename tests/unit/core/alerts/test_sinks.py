"""Tests for stable sink names, which route queued alerts to the right receiver after the World is edited."""

from agentworld_core.alerts.sinks import MAX_REMOVED_SINKS, assign_sink_names


def names_after(*worlds, kind="webhook"):
    """Apply each list of sink addresses in turn, and return the final sink names by address."""
    seats = {}
    for addresses in worlds:
        places = {kind + (f"-{number}" if number > 1 else ""): url for number, url in enumerate(addresses, 1)}
        seats = assign_sink_names(places, seats)
        assert assign_sink_names(places, seats) == seats
    return {url: name for name, (place, url) in seats.items() if place}


def test_sink_keeps_its_name_when_sinks_are_removed_added_or_reordered():
    assert names_after(["chat", "pager"]) == {"chat": "webhook", "pager": "webhook-2"}
    assert names_after(["chat", "pager"], ["pager"]) == {"pager": "webhook-2"}
    assert names_after(["chat", "pager"], ["pager", "chat"]) == {"chat": "webhook", "pager": "webhook-2"}
    assert names_after(["chat", "pager"], ["pager"], ["pager", "chat"]) == {"chat": "webhook", "pager": "webhook-2"}


def test_corrected_address_inherits_the_name_of_the_replaced_one():
    assert names_after(["chta", "pager"], ["chat", "pager"]) == {"chat": "webhook", "pager": "webhook-2"}
    assert names_after(["chat", "pgaer"], ["pgaer"], ["pager"]) == {"pager": "webhook-2"}


def test_new_sink_does_not_reuse_the_name_of_a_removed_one():
    assert names_after(["chat", "pager"], ["pager"], ["pager", "new"]) == {"pager": "webhook-2", "new": "webhook-3"}


def test_number_of_remembered_removed_sinks_is_bounded():
    worlds = [[f"url-{number}", "stays"] if number % 2 else ["stays"] for number in range(4 * MAX_REMOVED_SINKS)]
    seats = {}
    for addresses in worlds:
        seats = assign_sink_names({f"webhook-{number}": url for number, url in enumerate(addresses, 2)}, seats)
        assert len(seats) <= MAX_REMOVED_SINKS + 2
