"""Find what a file could leave behind in other bytes: its words, their tokens and its hashes, in several encodings."""

import base64
import hashlib
import re
import socket
import threading
from contextlib import suppress

import blake3
import numpy as np

__all__ = ["Traces", "Wiretap", "files_in"]

_HASHES = (hashlib.md5, hashlib.sha1, hashlib.sha256, blake3.blake3)
_DIGEST_BYTES = 6  # a shortened hash still confirms a guess


class Traces:
    """The traces of one machine's data."""

    def __init__(self, tokenizer, words):
        """`words`: markers by what they stand for."""
        self._literals = {}
        self._tokens = {}
        for kind, word in words.items():
            raw = word.encode()
            shifted = [base64.b64encode(bytes(shift) + raw)[4:-4] for shift in range(3)]
            self._literals[kind] = [raw, word.encode("utf-16-le"), raw.hex().encode(), *shifted]
            (tokens,) = tokenizer.encode_each([f" {word}"])
            self._tokens[f"tokens of {kind}"] = [int(token) for token in tokens[1:]]
        self._literals["hash"] = []

    def add_hashes_of(self, content):
        """Also look for the usual hashes of `content`."""
        self.add_digests(each(content).digest() for each in _HASHES)

    def add_digests(self, digests):
        """Also look for these hashes."""
        for digest in digests:
            start = digest[:_DIGEST_BYTES]
            self._literals["hash"] += [start, start.hex().encode(), base64.b64encode(start)]

    def within(self, places):
        """Return (what, where) for each trace in `places`, which has bytes by name."""
        found = set()
        for place, data in places.items():
            found |= {(kind, place) for kind, forms in self._literals.items() if any(form in data for form in forms)}
            found |= {(kind, place) for kind, tokens in self._tokens.items() if _has_tokens(data, tokens)}
        return found


def _has_tokens(data, tokens):
    """Whether `data` has the tokens as decimal numbers, or as integers of 2, 4 or 8 bytes with any upper bits."""
    if re.search(rb"\D{1,8}".join(b"%d" % token for token in tokens), data):
        return True
    low = [re.escape(np.uint16(token).tobytes()) for token in tokens]
    return any(re.search((b".{%d}" % gap).join(low), data, re.DOTALL) for gap in (0, 2, 6))


def files_in(folder):
    """Return the name and the content of each file below `folder`, by its path."""
    files = (path for path in folder.rglob("*") if path.is_file())
    return {str(path): str(path.relative_to(folder)).encode() + b"\0" + path.read_bytes() for path in files}


class Wiretap:
    """Passes connections on to a port of loopback, and keeps the bytes of each direction."""

    def __init__(self, target):
        self.streams = {}
        self._target = target
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._sockets = [self._listener]
        self._threads = []
        self.port = self._listener.getsockname()[1]
        self._spawn(self._accept)

    def close(self):
        """End all connections."""
        for each in self._sockets:
            with suppress(OSError):  # the other side has closed it
                each.shutdown(socket.SHUT_RDWR)
        for thread in self._threads:
            thread.join()
        for each in self._sockets:
            each.close()

    def _spawn(self, work, *arguments):
        self._threads.append(threading.Thread(target=work, args=arguments, daemon=True))
        self._threads[-1].start()

    def _accept(self):
        with suppress(OSError):  # closed, or the host has ended
            while True:
                caller, _ = self._listener.accept()
                self._sockets.append(caller)
                host = socket.create_connection(("127.0.0.1", self._target))
                self._sockets.append(host)
                self._spawn(self._pass, caller, host, f"wire {len(self._sockets)} to the host")
                self._spawn(self._pass, host, caller, f"wire {len(self._sockets)} from the host")

    def _pass(self, source, sink, name):
        kept = self.streams[name] = bytearray()
        with suppress(OSError):
            while data := source.recv(1 << 16):
                kept += data
                sink.sendall(data)
        with suppress(OSError):
            sink.shutdown(socket.SHUT_WR)
