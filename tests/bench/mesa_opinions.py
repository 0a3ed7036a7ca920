"""The two opinion models for Mesa, which has no examples of them. Each agent keeps a list of its neighbors."""

from __future__ import annotations

import mesa
import networkx as nx

BOUND = 0.2
RATE = 0.3


class Person(mesa.Agent):
    def __init__(self, model: mesa.Model, opinion: float):
        super().__init__(model)
        self.opinion = self.next_opinion = opinion
        self.neighbors: list[Person] = []

    def listen(self) -> None:
        own = self.opinion
        close = [own] + [other.opinion for other in self.neighbors if abs(other.opinion - own) < BOUND]
        self.next_opinion = sum(close) / len(close)

    def advance(self) -> None:
        self.opinion = self.next_opinion

    def meet(self) -> None:
        other = self.random.choice(self.neighbors)
        difference = other.opinion - self.opinion
        if abs(difference) < BOUND:
            self.opinion += RATE * difference
            other.opinion -= RATE * difference


class Society(mesa.Model):
    def __init__(self, graph: nx.Graph, seed: int):
        super().__init__(rng=seed)
        people = {node: Person(self, opinion) for node, opinion in graph.nodes(data="opinion")}
        for node, person in people.items():
            person.neighbors = [people[other] for other in graph[node]]


class HegselmannKrause(Society):
    def step(self) -> None:
        self.agents.do("listen")
        self.agents.do("advance")


class Deffuant(Society):
    def step(self) -> None:
        self.agents.shuffle_do("meet")
