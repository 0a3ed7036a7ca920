"""The logic of ``agentworld store``: checks, copies, repairs, garbage collection and pins."""
