"""How long tests wait. A busy laptop may be ten times as slow as usual, and no test may fail for that.

A test waits for a condition, with `TIMEOUT` as its limit. To show that a program does not wait for something, let that
thing take `FOREVER`. For a time that users are promised, ask the fixture `promised` of conftest.py. For a time limit of
the code under test that is below a second, use virtual_clock.py.
"""

__all__ = ["FOREVER", "TIMEOUT"]

TIMEOUT = 300.0
"""Seconds to wait for something that must happen. Only a test that fails waits so long."""

FOREVER = 3600.0
"""Seconds that outlast every test."""
