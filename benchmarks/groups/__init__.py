"""Groups of a host and its friends, as real programs in the test world (`tests/world`)."""
