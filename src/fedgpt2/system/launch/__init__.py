"""Prepare and end this process, and start other programs of this package as child processes."""
