"""Tests for stable sink names, which route queued alerts to the right receiver after the World is edited."""

from agentworld_core.alerts.sinks import MAX_REMOVED_SINKS, assign_sink_names


def after(*worlds, kind="webhook"):
    """Apply each list of sink addresses in turn, and return the final sink names by address."""
    seats = {}
    for addresses in worlds:
        places = {kind + (f"-{number}" if number > 1 else ""): url for number, url in enumerate(addresses, 1)}
        seats = assign_sink_names(places, seats)
        assert assign_sink_names(places, seats) == seats
    return {url: name for name, (place, url) in seats.items() if place}


def test_a_receiver_keeps_its_name_when_others_go_come_or_change_places():
    assert after(["chat", "pager"]) == {"chat": "webhook", "pager": "webhook-2"}
    assert after(["chat", "pager"], ["pager"]) == {"pager": "webhook-2"}
    assert after(["chat", "pager"], ["pager", "chat"]) == {"chat": "webhook", "pager": "webhook-2"}
    assert after(["chat", "pager"], ["pager"], ["pager", "chat"]) == {"chat": "webhook", "pager": "webhook-2"}


def test_a_corrected_address_takes_the_name_of_the_wrong_one():
    assert after(["chta", "pager"], ["chat", "pager"]) == {"chat": "webhook", "pager": "webhook-2"}
    assert after(["chat", "pgaer"], ["pgaer"], ["pager"]) == {"pager": "webhook-2"}


def test_a_new_receiver_gets_nothing_that_was_for_another():
    assert after(["chat", "pager"], ["pager"], ["pager", "new"]) == {"pager": "webhook-2", "new": "webhook-3"}


def test_only_the_last_that_went_are_remembered():
    worlds = [[f"url-{number}", "stays"] if number % 2 else ["stays"] for number in range(4 * MAX_REMOVED_SINKS)]
    seats = {}
    for addresses in worlds:
        seats = assign_sink_names({f"webhook-{number}": url for number, url in enumerate(addresses, 2)}, seats)
        assert len(seats) <= MAX_REMOVED_SINKS + 2
