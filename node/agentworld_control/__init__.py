"""Control plane shared by the operator and the supervisor."""
