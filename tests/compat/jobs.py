from agentworld import emit, every_beat, on, on_event, refuse, rows, start

start({"beats": 0, "done": 0})
jobs = rows("jobs")


@on("job.add")
def add(state, action, name: str):
    if name in jobs:
        refuse("the job exists")
    jobs[name] = action.actor


@on("job.take")
def take(state, action):
    for name, owner in jobs.range(limit=1):
        del jobs[name]
        emit("job.taken", name=name, owner=owner)


@on("job.spin")
def spin(state, action):
    while True:
        pass


@on("object.delete")
def custom_delete(state, action):
    return "handled by the rules"


@on_event("agent.left")
def left(state, event):
    state["done"] += 1


@every_beat()
def beat(state):
    state["beats"] += 1
