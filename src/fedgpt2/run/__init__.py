"""A stored run."""
