"""The supervisor: the control plane that runs a world as processes on one machine (``agentworld up``).

It is the local counterpart of the Kubernetes operator, and shares its planning, membership and health code. Start
reading at ``supervisor`` (the process and its main loop), then ``reconciler`` (one iteration of that loop).
``world_dir`` lists the files in which a world is stored, and ``control_server`` is the HTTP endpoint that the other
commands use.
"""
