"""A hub on loopback with one model, which may be gated or slow."""

import threading
from contextlib import contextmanager
from http.server import ThreadingHTTPServer

from tests.model.pretrained.test_download import COMMIT, NAME, Handler
from tests.support.waiting import TIMEOUT

__all__ = ["COMMIT", "NAME", "TOKEN", "serving"]

TOKEN = "hf_secret"  # noqa: S105


class _Handler(Handler):
    def do_GET(self):
        hub = self.server
        hub.tokens.add(self.headers["Authorization"])
        if hub.gated and self.headers["Authorization"] != f"Bearer {TOKEN}":
            self.send_response(401)
            self.send_header("X-Error-Code", "GatedRepo")
            self.send_header("Content-Length", "0")
            self.end_headers()
            return
        if self.command == "GET" and self.path.endswith(".safetensors"):
            hub.downloads.append(self.path)
            assert hub.flowing.wait(TIMEOUT)
        super().do_GET()

    do_HEAD = do_GET


@contextmanager
def serving(folder):
    """Yield the server. `downloads` lists the requests for weights, which wait while `flowing` is cleared."""
    with ThreadingHTTPServer(("127.0.0.1", 0), _Handler) as hub:
        hub.folder = folder
        hub.url = f"http://127.0.0.1:{hub.server_port}"
        hub.gated = False
        hub.tokens = set()
        hub.fetched = set()
        hub.downloads = []
        hub.flowing = threading.Event()
        hub.flowing.set()
        threading.Thread(target=hub.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield hub
        finally:
            hub.flowing.set()
            hub.shutdown()
