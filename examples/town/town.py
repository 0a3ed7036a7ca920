"""A town: people work, trade, build, meet and gossip, and a collector goes round for the tax."""

from typing import Annotated

from agentworld import agent, emit, every_beat, near, on, on_event, refuse, rows, start

TAX: Annotated[int, range(101)] = 10  # in percent of the gold beyond a hundred
GOODS = ["bread", "wood", "wool"]  # what the land gives, in strips that are each 10 wide
Price = Annotated[int, range(1, 10_000), "in gold"]

people = rows("people")
offers = rows("offers")  # by goods, price and seller, so that the cheapest stands first

start({"chest": 0, "visited": ""})


def person(name):
    """Returns what somebody has; who is new brings a hundred gold."""
    return people.setdefault(name, {"gold": 100, "goods": {}, "houses": 0, "news": ""})


def add(one, goods, count):
    """Gives somebody some goods, or takes them with a count below zero."""
    left = one["goods"].get(goods, 0) + count
    if left < 0:
        refuse(f"you have no {goods}")
    one["goods"][goods] = left


def neighbours(name):
    """Returns the names of up to five people who are near somebody, the nearest first."""
    others = near(*agent(name).position, 10, most=20)
    return [other.id for other in others if other.id != name and other.id in people][:5]


def shelf(goods, price):
    """Returns how the keys of the offers at a price begin: with as many digits for each, to be in order."""
    return f"{goods}/{price:04}"


@on("town.work")
def work(town, action):
    """Brings in what the land gives where one stands, and returns what that is."""
    x, _ = agent(action.actor).position
    goods = GOODS[x // 10 % len(GOODS)]
    add(person(action.actor), goods, 1)
    return goods


@on("town.sell")
def sell(town, action, goods: str, price: Price):
    """Offers a piece of some goods in the market."""
    place = f"{shelf(goods, price)}/{action.actor}"
    add(person(action.actor), goods, -1)
    offers[place] = offers.get(place, 0) + 1


@on("town.buy")
def buy(town, action, goods: str, most: Price):
    """Buys the cheapest piece of some goods, for at most so much gold, and returns its price."""
    first, last = f"{goods}/", shelf(goods, most) + "~"  # which comes after all names
    place, count = next(offers.range(first, last, limit=1), None) or refuse(f"nobody sells {goods} for that")
    goods, price, seller = place.split("/")
    price, buyer = int(price), person(action.actor)
    if buyer["gold"] < price:
        refuse(f"it costs {price} gold")
    buyer["gold"] -= price
    if seller in people:
        people[seller]["gold"] += price
    else:
        town["chest"] += price  # who has left gets nothing
    add(buyer, goods, 1)
    if count > 1:
        offers[place] = count - 1
    else:
        del offers[place]
    emit("town.sold", goods=goods, price=price, seller=seller)
    return price


@on("town.build")
def build(town, action):
    """Makes a house of one piece of everything, and returns how many one has."""
    one = person(action.actor)
    for goods in GOODS:
        add(one, goods, -1)
    one["houses"] += 1
    return one["houses"]


@on("town.tell")
def tell(town, action, news: str = ""):
    """Tells the neighbours some news, or else what one has heard."""
    one = person(action.actor)
    one["news"] = (news or one["news"] or refuse("you have heard nothing"))[:100]
    for name in neighbours(action.actor):
        people[name]["news"] = one["news"]


@on_event("agent.left")
def inherit(town, event):
    """Gives the gold of who leaves to the town."""
    town["chest"] += people.pop(event.payload["agent_id"], {"gold": 0})["gold"]


@every_beat()
def collect(town):
    """Visits the next twenty people: the rich pay the tax, and the others get as much of what they lack."""
    visited = list(people.range(town["visited"] + "\0", limit=20))
    for _, one in visited:
        tax = max((one["gold"] - 100) * TAX // 100, -town["chest"])
        one["gold"] -= tax
        town["chest"] += tax
    town["visited"] = visited[-1][0] if len(visited) == 20 else ""
