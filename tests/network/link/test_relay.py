"""Connections through a relay. Whatever opens an endpoint is in `relay_scenes`, which runs without a network."""

import subprocess
import sys
import time
from pathlib import Path

import iroh
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from fedgpt2.network.link.relay import speed_up_binding

WITHOUT_NETWORK = ("unshare", "--map-root-user", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh")


def has_namespaces():
    try:
        return not subprocess.run([*WITHOUT_NETWORK, "true"], capture_output=True).returncode
    except FileNotFoundError:
        return False


def test_bytes_reach_the_library_whole_and_at_once():
    speed_up_binding()
    key = iroh.SecretKey.generate()
    for message in (b"", b"a", bytes(range(256)) * 80_000):
        began = time.process_time()
        signature = key.sign(message)  # which passes them as a stream's `write_all` does
        seconds = time.process_time() - began
        Ed25519PublicKey.from_public_bytes(key.public().to_bytes()).verify(signature.to_bytes(), message)
    assert seconds < 1  # 20 MB take several seconds byte by byte


@pytest.mark.slow
def test_the_scenes_with_a_relay(tmp_path):
    if not has_namespaces():
        pytest.skip("iroh asks the router, so it needs a network namespace, and this system gives none")
    scenes = Path(__file__).with_name("relay_scenes.py")
    command = [*WITHOUT_NETWORK, sys.executable, "-m", "pytest", "-q", f"--basetemp={tmp_path}", scenes]
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
    assert "skipped" not in result.stdout
