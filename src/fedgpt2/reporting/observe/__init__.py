"""Show a run as plain lines or on a live console."""
