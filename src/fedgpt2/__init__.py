"""Federated GPT2: train one GPT-2 on many machines."""

from fedgpt2.version import __version__

__all__ = ["__version__"]
