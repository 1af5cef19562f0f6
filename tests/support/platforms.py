"""Marks and arguments for tests that need what only some systems have."""

import socket
import sys
import tarfile

import pytest

# Arguments for unpacking an archive: Python 3.12 warns without a filter, and 3.11.3 and earlier have none.
TAR_FILTER = {"filter": "data"} if hasattr(tarfile, "data_filter") else {}


def linux_only(reason):
    return pytest.mark.skipif(sys.platform != "linux", reason=f"needs Linux: {reason}")


def _can_bind(host):
    with socket.socket() as probe:
        try:
            probe.bind((host, 0))
        except OSError:
            return False
    return True


needs_loopback_range = pytest.mark.skipif(not _can_bind("127.0.0.2"), reason="this system has only 127.0.0.1")
needs_world = linux_only("the virtual clock of tests/world relies on a loopback that delivers at once")
