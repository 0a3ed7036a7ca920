"""The operator's copy of the objects that it reads, which watches keep up to date.

- ``objects`` holds the custom resources and the objects with a World's label.
- ``references`` holds the Secrets, ConfigMaps and Services of users that Worlds refer to.
- ``scope`` lists and watches both for one namespace or for the whole cluster, with ``informer`` and with kopf.
- ``changes`` decides which World a change concerns, and how urgent it is.
- ``view`` serves the reads of a reconcile, and explains why a stale cache cannot cause a wrong decision.
"""
