"""The control plane logic that the Kubernetes operator and the local supervisor (``agentworld up``) share.

``membership`` reconciles a world's validators and keys, ``health`` derives its status conditions, and ``restore`` backs
up and restores its keys. The operator and the supervisor provide storage and access to the nodes by implementing
``backend.Backend``.
"""
