"""Werewolf: a few players are secretly werewolves, and the others must find them.

Join the game. When it is full, every player gets a secret role: werewolf, seer or villager. Werewolves know each other.

At night, each werewolf votes for a victim, and the seer inspects one player and learns whether it is a werewolf. By
day, all living players discuss and vote, and the player with the most votes is eliminated. Chance breaks a tie. A phase
ends when everyone has chosen, or when its time is up. The role of an eliminated player becomes public. A player who
leaves the world or is banned is eliminated.

The village wins when all werewolves are eliminated. The werewolves win when they are at least half of the living.
"""

# To host a game, run this command and let the players scan its QR code: agentworld dev werewolf.py --share

from typing import Annotated

from agentworld import choice, emit, on, on_event, refuse, rows, shuffle, start, view

PLAYERS = 7
WEREWOLVES = 2
PHASE_BEATS = 120
WARNING_BEATS = 20
BEAT_MS = 1000

start({"phase": "joining", "round": 0, "deadline_ms": None, "living": [], "revealed": {}, "winner": None})
roles = rows("roles", private=True)
choices = rows("choices", private=True)
inspected = rows("inspected", private=True)

Text = Annotated[str, range(1, 501)]


@view
def see(game, agent):
    """Return the public facts of the game, and the secrets that the agent's role knows."""
    role = roles.get(agent)
    # The page counts down to the deadline. A countdown here would change the view at every beat, and so end every wait
    # of a language model. A model has no clock, and gets one warning instead.
    observation = {"my_role": role, "my_choice": choices.get(agent), **game}
    observation.setdefault("time_is_short", False)
    if role == "werewolf":
        observation["werewolves"] = players_with("werewolf")
    if role == "seer":
        observation["is_werewolf"] = inspected.get(agent, {})
    return observation


@on("werewolf.join")
def join(game, action):
    """Join the game. It starts when it is full."""
    if game["phase"] != "joining" or action.actor in game["living"]:
        refuse("you have joined already, or the game has started")
    game["living"].append(action.actor)
    if len(game["living"]) == PLAYERS:
        deck = ["werewolf"] * WEREWOLVES + ["seer"] + ["villager"] * (PLAYERS - WEREWOLVES - 1)
        shuffle(deck)
        for player in game["living"]:
            roles[player] = deck.pop()
        begin(game, "night", action.clock_ms)


@on("werewolf.choose")
def choose(game, action, player: Annotated[str, "a living player"]):
    """By day, vote to eliminate a player. At night, choose a victim as a werewolf, or inspect a player as the seer."""
    # A refusal is shown to the actor, so it may depend only on public facts and on the actor's own role.
    check_living(game, action.actor)
    if player not in game["living"]:
        refuse(f"choose one of the living players: {', '.join(game['living'])}")
    if action.actor in choices:
        refuse("you have already chosen in this phase")
    # Villagers choose at night too, without effect. Otherwise the players who act at night would give their roles away.
    choices[action.actor] = player
    if len(choices) == len(game["living"]):
        end_phase(game, action.clock_ms)


@on("werewolf.say")
def say(game, action, text: Text):
    """Say something to all players."""
    check_living(game, action.actor)
    emit("werewolf.said", agent=action.actor, says=text)


@on("werewolf.whisper")
def whisper(game, action, text: Text):
    """Say something to the werewolves only. You must be a werewolf."""
    check_living(game, action.actor)
    if roles[action.actor] != "werewolf":
        refuse("only werewolves can whisper")
    emit("werewolf.whispered", to=players_with("werewolf"), agent=action.actor, says=text)


@on_event("step.beat")
def check_deadline(game, event):
    """End a phase whose time is up, without the players who have not chosen."""
    if game["deadline_ms"]:
        left_ms = game["deadline_ms"] - event.clock_ms
        game["time_is_short"] = left_ms <= WARNING_BEATS * BEAT_MS
        if left_ms <= 0:
            end_phase(game, event.clock_ms)


@on_event("agent.left")
def drop_out(game, event):
    """Free the seat of a player who has left or was banned, or eliminate that player from a running game."""
    player = event.payload["agent_id"]
    if player not in game["living"] or game["phase"] == "over":
        return
    if game["phase"] == "joining":
        game["living"].remove(player)
        return
    eliminate(game, [player])
    # The choices for that player stay, but have no effect. Asking for new ones would reveal who made them.
    choices.pop(player, None)
    if not end_game(game) and len(choices) == len(game["living"]):
        end_phase(game, event.clock_ms)


def check_living(game, agent):
    """Refuse the action unless the agent is a living player of a running game."""
    if game["phase"] not in ("night", "day") or agent not in game["living"]:
        refuse("only living players can do this, while the game is running")


def players_with(wanted):
    """Return the living and eliminated players who have a role."""
    return [player for player, role in roles.items() if role == wanted]


def begin(game, phase, now_ms):
    """Start a night or a day."""
    game.update(phase=phase, round=game["round"] + (phase == "night"))
    game.update(deadline_ms=now_ms + PHASE_BEATS * BEAT_MS, time_is_short=False)
    emit("werewolf.phase", phase=phase, round=game["round"])


def end_phase(game, now_ms):
    """Carry out the players' choices, and then start the next phase or end the game."""
    votes = choices.copy()
    choices.clear()
    if game["phase"] == "night":
        for seer in players_with("seer"):
            if seer in votes:
                inspected.setdefault(seer, {})[votes[seer]] = roles[votes[seer]] == "werewolf"
        votes = {voter: target for voter, target in votes.items() if roles[voter] == "werewolf"}
    else:
        emit("werewolf.voted", votes=votes)
    if targets := [target for target in votes.values() if target in game["living"]]:
        eliminate(game, targets)
    if not end_game(game):
        begin(game, "day" if game["phase"] == "night" else "night", now_ms)


def end_game(game):
    """End the game if one side has won, and return whether it has."""
    werewolves = sum(roles[player] == "werewolf" for player in game["living"])
    if werewolves and 2 * werewolves < len(game["living"]):
        return False
    game.update(phase="over", winner="werewolves" if werewolves else "village", revealed=roles.copy())
    game.update(deadline_ms=None, time_is_short=False)
    emit("werewolf.over", winner=game["winner"])
    return True


def eliminate(game, targets):
    """Eliminate the player who was chosen most often, and reveal its role."""
    most_votes = max(targets.count(target) for target in targets)
    victim = choice(sorted({target for target in targets if targets.count(target) == most_votes}))
    game["living"].remove(victim)
    game["revealed"][victim] = roles[victim]
    emit("werewolf.eliminated", player=victim, role=roles[victim])
