"""The version of the package. Raise it with every release; CHANGELOG.md has a section for each."""

__version__ = "0.10.0"
