"""Read a world's object-store backup."""
