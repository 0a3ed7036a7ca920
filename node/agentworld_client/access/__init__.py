"""Find a world's address, and the token and the CA with which a client reaches it."""
