"""Boids on a torus: each bird steers toward its neighbors, away from the closest ones, and along with their flight.

One rule steps all birds at each beat, in random order.
"""

import math

from agentworld import every_beat, gauss, rows, shuffle, uniform

BIRDS = 200
SIDE = 100.0
VISION = 5.0
SEPARATION = 1.0
COHERE = 0.03
SEPARATE = 0.015
MATCH = 0.05

birds = rows("birds")  # name -> [x, y, vx, vy]


def create_bird():
    """Return a bird at a random position, which flies in a random direction at speed 1."""
    vx, vy = gauss(0, 1), gauss(0, 1)
    speed = math.hypot(vx, vy)
    return [uniform(0, SIDE), uniform(0, SIDE), vx / speed, vy / speed]


def steer(bird, others):
    """Return the new direction of a bird, given at least all birds that it can see."""
    x, y, vx, vy = bird
    half, ax, ay, seen = SIDE / 2, 0.0, 0.0, 0
    for other_x, other_y, other_vx, other_vy in others:
        dx, dy = (other_x - x + half) % SIDE - half, (other_y - y + half) % SIDE - half
        distance = math.hypot(dx, dy)
        if distance <= VISION:
            pull = COHERE - SEPARATE if distance < SEPARATION else COHERE
            ax, ay, seen = ax + dx * pull + other_vx * MATCH, ay + dy * pull + other_vy * MATCH, seen + 1
    if not seen:
        return vx, vy
    vx, vy = vx + ax / seen, vy + ay / seen
    speed = math.hypot(vx, vy)
    return vx / speed, vy / speed


@every_beat()
def step(state):
    """Steer and move each bird. The first beat only places the birds."""
    flock = list(birds.values())
    if not flock:
        birds.update({str(number): create_bird() for number in range(BIRDS)})
        return

    # The squares of this grid are at least VISION wide, so a bird sees only into the nine squares around it.
    squares, grid = max(int(SIDE // VISION), 1), {}
    offsets = (-1, 0, 1)[:squares]

    def square_of(bird):
        return int(bird[0] * squares / SIDE) % squares, int(bird[1] * squares / SIDE) % squares

    for bird in flock:
        grid.setdefault(square_of(bird), []).append(bird)
    shuffle(flock)
    for bird in flock:
        column, row = square_of(bird)
        grid[column, row].remove(bird)
        around = [((column + i) % squares, (row + j) % squares) for i in offsets for j in offsets]
        vx, vy = steer(bird, [other for square in around for other in grid.get(square, ())])
        bird[:] = [(bird[0] + vx) % SIDE, (bird[1] + vy) % SIDE, vx, vy]
        grid.setdefault(square_of(bird), []).append(bird)
