"""Architectures and their losses, tokenisers and chat templates, and the import, export and scores of models."""
