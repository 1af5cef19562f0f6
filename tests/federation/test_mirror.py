"""Miners download the weights from a web server; what does not arrive there intact, the validator sends."""

import re
import socket
import threading
from collections import defaultdict
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest


class _Files(BaseHTTPRequestHandler):
    """Serves the files of `server.folder`, the first requests for each of them with the faults in `server.faults`."""

    protocol_version = "HTTP/1.1"

    def do_GET(self):
        server, start = self.server, int(re.sub(r"\D", "", self.headers.get("Range", "")) or 0)
        body = (server.folder / self.path[1:]).read_bytes()
        count = len(server.requests[self.path])
        fault = server.faults[count] if count < len(server.faults) else ""
        server.requests[self.path].append(start)
        if fault == "wrong":
            body = body[:-1] + bytes([body[-1] ^ 1])
        if fault == "short":
            body = body[:-9]
        self.send_response(206 if start else 200)
        self.send_header("Content-Length", str(len(body) - start))
        self.end_headers()
        self.wfile.write(body[start : len(body) // 2 if fault == "cut" else None])
        self.close_connection = fault == "cut"

    def log_message(self, *_):
        """Print nothing."""


@contextmanager
def web_server(folder, faults=()):
    with ThreadingHTTPServer(("127.0.0.1", 0), _Files) as server:
        server.folder, server.faults, server.requests = folder, faults, defaultdict(list)
        threading.Thread(target=server.serve_forever).start()
        try:
            yield server
        finally:
            server.shutdown()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("faults", "from_mirror"),
    [
        ((), [True, True]),
        pytest.param(("cut",), [True, True], marks=pytest.mark.slow(ci=False)),
        (("wrong",), [False, False]),  # after a failure, the miner does not use the mirror for some time
        pytest.param(
            ("short",) * 3, [True, False], marks=pytest.mark.slow(ci=False)
        ),  # it sends only the missing bytes
    ],
)
@pytest.mark.gpt2_vocabulary
def test_the_validator_sends_only_what_the_mirror_did_not_deliver(federation, tmp_path, faults, from_mirror):
    folder = tmp_path / "www"
    miner = federation.miner()
    with web_server(folder, faults) as server:
        url = f"http://127.0.0.1:{server.server_port}"
        flags = ("--mirror.store", folder.as_uri(), "--mirror.url", url)
        federation.validator([miner], *flags, rounds=2).ended()
    rows = [row["miners"][0] for row in federation.rows()]
    assert [row["status"] for row in rows] == ["admitted"] * 2
    assert [row["bytes_down"] < 100_000 for row in rows] == from_mirror
    # the weights of the first round were deleted, and those of the second uploaded only if the miner could use them
    assert len(list(folder.glob("*/*"))) == int(from_mirror[1])
    if faults == ("cut",):
        assert all(starts[0] == 0 < starts[1] for starts in server.requests.values())  # only the rest came again
    assert ("getting them from the validator" in miner.out) == (False in from_mirror)


@pytest.mark.slow(ci=False)
def test_an_unusable_mirror_only_costs_its_advantage(federation):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        keys = {"AWS_ACCESS_KEY_ID": "a", "AWS_SECRET_ACCESS_KEY": "b", "AWS_ALLOW_HTTP": "true"}
        environment = {**keys, "AWS_ENDPOINT": f"http://127.0.0.1:{closed.getsockname()[1]}"}
        flags = ("--mirror.store", "s3://bucket/folder")
        validator = federation.validator([federation.miner()], *flags, rounds=2, environment=environment)
        validator.ended()
    assert "sending the weights directly" in validator.out
    assert [row["miners"][0]["status"] for row in federation.rows()] == ["admitted"] * 2


@pytest.mark.slow
def test_nothing_is_uploaded_for_the_own_miner(federation, tmp_path):
    folder = tmp_path / "www"
    miner = federation.miner()
    with web_server(folder) as server:
        flags = ("--mirror.store", folder.as_uri(), "--mirror.url", f"http://127.0.0.1:{server.server_port}")
        federation.validator([miner], *flags, "--axons.own", miner.port, rounds=1).ended()
    assert federation.rows()[0]["applied"]
    assert not list(folder.glob("*/*"))


def test_a_store_needs_an_address(federation, tmp_path):
    validator = federation.validator([8091], "--mirror.store", tmp_path.as_uri())
    assert "--mirror.store needs --mirror.url" in validator.complaint(code=2)
