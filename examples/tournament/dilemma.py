"""An iterated prisoner's dilemma. In each turn, both players of a match choose to cooperate (C) or to defect (D).

A move stays sealed until the opponent has moved too. Two cooperators get 3 points each, and two defectors get 1 point
each. A defector gets 5 points against a cooperator, who gets none.
"""

from typing import Literal

from agentworld import emit, on, refuse, rows, view

TURNS = 200
POINTS = {"CC": 3, "CD": 0, "DC": 5, "DD": 1}  # own move and the opponent's move -> points

players = rows("players")  # player -> {"score": its points, "moves": {opponent: "CCD..."}}
sealed = rows("sealed", private=True)  # player -> {opponent: the move that waits for an answer}


@on("agent.register")
def join(state, action):
    """Enter the tournament."""
    players[action.actor] = {"score": 0, "moves": {}}
    sealed[action.actor] = {}


@on("dilemma.play")
def play(state, action, against: str, move: Literal["C", "D"]):
    """Cooperate (C) or defect (D) in the next turn against another player."""
    me = action.actor
    if against == me or against not in players:
        refuse("choose another player of the tournament")
    if len(players[me]["moves"].get(against, "")) == TURNS:
        refuse("this match is over")
    if against in sealed[me]:
        refuse("you have already moved in this turn")
    answer = sealed[against].pop(me, None)
    if answer is None:
        sealed[me][against] = move
        return
    score(me, against, move, answer)
    score(against, me, answer, move)
    emit("dilemma.turn", moves={me: move, against: answer})


def score(name, opponent, move, answer):
    """Record one player's side of a finished turn."""
    player = players[name]
    player["score"] += POINTS[move + answer]
    player["moves"][opponent] = player["moves"].get(opponent, "") + move


@view
def see(state, agent):
    """Return the finished turns of the agent's matches, by opponent."""
    moves = players[agent]["moves"]
    return {other: {"mine": mine, "theirs": players[other]["moves"][agent]} for other, mine in moves.items()}
