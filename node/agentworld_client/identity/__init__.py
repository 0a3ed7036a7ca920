"""The keys of agents, and the requests that they sign."""
