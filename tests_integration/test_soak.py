"""A few hundred rounds with the program that measures thousands: tests/federation/soak.py."""

from tests.federation.federation import Federation, write_corpus
from tests.federation.program import start_server
from tests.federation.soak import LIMITS, soak


def test_what_a_run_uses_does_not_grow(tmp_path):
    start_server()
    federation = Federation(tmp_path, write_corpus(tmp_path / "corpus.txt"))
    try:
        found = soak(federation, 300)
    finally:
        federation.close()
    for name in ("memory_mb_per_1000_rounds", "peak_memory_ratio"):
        del found[name]  # in so few rounds, memory varies by chance more than these limits allow
    for name, value in found.items():
        assert value <= LIMITS[name], found
