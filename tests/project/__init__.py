"""Tests of the repository itself: its layout, its dependencies and its documents."""
