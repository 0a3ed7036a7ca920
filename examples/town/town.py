"""A town: people work, trade, build, meet and gossip, and a collector levies a tax."""

from typing import Annotated

from agentworld import agent, emit, every_beat, near, on, on_event, refuse, rows, start

TAX: Annotated[int, range(101)] = 10  # percentage of a person's gold above 100
GOODS = ["bread", "wood", "wool"]  # each is produced on strips of land that are 10 units wide
Price = Annotated[int, range(1, 10_000), "in gold"]

people = rows("people")
offers = rows("offers")  # keyed by goods, price and seller, so that the cheapest offer sorts first

start({"chest": 0, "visited": ""})


def person(name):
    """Return a person's row. A newcomer starts with 100 gold."""
    return people.setdefault(name, {"gold": 100, "goods": {}, "houses": 0, "news": ""})


def add(one, goods, count):
    """Add goods to a person's inventory. A negative count removes them."""
    left = one["goods"].get(goods, 0) + count
    if left < 0:
        refuse(f"you have no {goods}")
    one["goods"][goods] = left


def neighbours(name):
    """Return the names of up to five people near an agent, nearest first."""
    others = near(*agent(name).position, 10, most=20)
    return [other.id for other in others if other.id != name and other.id in people][:5]


def shelf(goods, price):
    """Return the key prefix of the offers at a price. The price is zero-padded, so that keys sort by price."""
    return f"{goods}/{price:04}"


@on("town.work")
def work(town, action):
    """Harvests one unit of the goods produced at your position, and returns their name."""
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
    """Buys the cheapest unit of these goods for up to `most` gold, and returns its price."""
    first, last = f"{goods}/", shelf(goods, most) + "~"  # "~" sorts after all names
    place, count = next(offers.range(first, last, limit=1), None) or refuse(f"nobody sells {goods} for that")
    goods, price, seller = place.split("/")
    price, buyer = int(price), person(action.actor)
    if buyer["gold"] < price:
        refuse(f"it costs {price} gold")
    buyer["gold"] -= price
    if seller in people:
        people[seller]["gold"] += price
    else:
        town["chest"] += price  # the seller has left, so the town keeps the payment
    add(buyer, goods, 1)
    if count > 1:
        offers[place] = count - 1
    else:
        del offers[place]
    emit("town.sold", goods=goods, price=price, seller=seller)
    return price


@on("town.build")
def build(town, action):
    """Makes a house from one bread, one wood and one wool, and returns your house count."""
    one = person(action.actor)
    for goods in GOODS:
        add(one, goods, -1)
    one["houses"] += 1
    return one["houses"]


@on("town.tell")
def tell(town, action, news: str = ""):
    """Tells your neighbors some news, by default the last news that you heard."""
    one = person(action.actor)
    one["news"] = (news or one["news"] or refuse("you have heard nothing"))[:100]
    for name in neighbours(action.actor):
        people[name]["news"] = one["news"]


@on_event("agent.left")
def inherit(town, event):
    """Transfer the gold of an agent that has left to the town."""
    town["chest"] += people.pop(event.payload["agent_id"], {"gold": 0})["gold"]


@every_beat()
def collect(town):
    """Tax the next twenty people. A person with less than 100 gold gets a subsidy at the same rate instead."""
    visited = list(people.range(town["visited"] + "\0", limit=20))
    for _, one in visited:
        tax = max((one["gold"] - 100) * TAX // 100, -town["chest"])
        one["gold"] -= tax
        town["chest"] += tax
    town["visited"] = visited[-1][0] if len(visited) == 20 else ""
