"""Open the runs that earlier releases stored."""
