"""A whole federated GPT-2 miner in one file of numpy, written from docs/protocol.md and docs/data-scheme.md alone.

    pip install -r examples/requirements.txt
    python examples/numpy_miner.py --port 8095 --assets src/fedgpt2/data/assets --hotkey-file HOTKEY

It listens on 127.0.0.1 and works for any validator on this machine that has the setting `--data.source sample` (the
embedded corpus), in the codec fp32. HOTKEY is an unencrypted Bittensor hotkey file; without it the miner creates a key.
It is simpler than the package's miner in two ways, which the protocol allows: it does not check that the assigned
windows are those of its slot, and if an upload to it breaks off, the validator must send the whole blob again.
"""

import argparse
import gzip
import json
import lzma
import math
import re
import secrets
import threading
import time
from base64 import b64encode
from collections.abc import Callable
from contextlib import suppress
from hashlib import blake2b, sha256
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import numpy as np
import sr25519
import tiktoken
from blake3 import blake3

MIB = 1 << 20
MALFORMED = (LookupError, TypeError, ValueError, ArithmeticError, AttributeError, RecursionError)  # from bad messages
BASE58 = "123456789ABCDEFGHJKLMNPQRSTUVWXYZabcdefghijkmnopqrstuvwxyz"
PATTERN = r"'(?:[sdmt]|ll|ve|re)| ?\p{L}+| ?\p{N}+| ?[^\s\p{L}\p{N}]+|\s+(?!\S)|\s+"
REQUEST = re.compile(
    r"GET /v1/info\?challenge=HEX64|(GET|DELETE) /v1/work/HEX64|GET /v1/work/HEX64\?wait=[0-9]{1,4}"
    r"|(GET|PUT) /v1/blobs/HEX64|POST /v1/(work|receipts)".replace("HEX64", "[0-9a-f]{64}")
)
TYPES = {
    "hex64": re.compile("[0-9a-f]{64}").fullmatch,
    "hex128": re.compile("[0-9a-f]{128}").fullmatch,
    "word": re.compile("(?s).{1,128}").fullmatch,
    "line": re.compile("(?s).{0,500}").fullmatch,
    "text": lambda value: type(value) is str,
    "natural": lambda value: type(value) is int and 0 <= value < 1 << 53,
    "number": lambda value: type(value) in (int, float) and abs(value) < math.inf,
    "share": lambda value: type(value) in (int, float) and 0 <= value <= 1,
    "boolean": lambda value: type(value) is bool,
    "object": lambda value: type(value) is dict,
}
PARTIES = "v?natural run_id:hex64 round:natural sender:word receiver:word "
TABLES = {  # messages of docs/protocol.md, as NAME:TYPE, or NAME?TYPE for a field that may be absent
    "Envelope": "kind:word payload:text signer:word signature:hex128",
    "Order": PARTIES + "attempt:natural parent:hex64 model:ModelShape state:[BlobRef] assignment:Assignment "
    "strategy?word answer_codecs:[word] caps:Caps budget_seconds:number ext?object",
    "ModelShape": "n_layer:natural n_head:natural n_embd:natural block_size:natural vocab_size?natural",
    "BlobRef": "digest:hex64 length:natural codec:word base?hex64|null",
    "Assignment": "manifest:hex64 manifest_length:natural slot:natural pages:[natural] windows:[[natural]]",
    "Caps": "answer_bytes:natural",
    "Receipt": PARTIES + "work_id:hex64 status:word reason?word|null culprit?word|null detail?line tokens?natural "
    "norm?number|null weight?share score?number|null rating?number|null ranking?Ranked|null windows?[[natural]] "
    "applied:boolean model:hex64 ledger_head:hex64",
    "Ranked": "verdict:word keeper?word|null score?number|null raw?number|null added?number|null own?number|null "
    "proven?number|null grounded?number|null place?natural|null compared?natural rating_before:number "
    "sigma_before:number rating_after:number sigma_after:number reliability:number share:number trusted?share "
    "weight:number",
}
canonical = json.JSONEncoder(sort_keys=True, separators=(",", ":"), ensure_ascii=False).encode


class Refusal(Exception): ...  # (reason from the table in docs/protocol.md, explanation that names no file or data)


def require(condition: object, reason: str, detail: str = "") -> None:
    if not condition:
        raise Refusal(reason, detail)


def unique(pairs: list) -> dict:
    require(len(dict(pairs)) == len(pairs), "bad_message", "a key is repeated")
    return dict(pairs)


def fits(value: object, type_: str) -> bool:
    """Whether a JSON value has the type `type_` of docs/protocol.md."""
    if type_.endswith("|null"):
        return value is None or fits(value, type_[:-5])
    if type_.startswith("["):
        return type(value) is list and all(fits(part, type_[1:-1]) for part in value)
    if type_ in TYPES:
        return bool(TYPES[type_](value))
    fields = re.findall(r"(\w+)([:?])(\S+)", TABLES[type_])
    present = all(fits(value[name], part) if name in value else mark == "?" for name, mark, part in fields)
    return present and value.keys() <= {name for name, _, _ in fields}


def parse(text: bytes | str, type_: str) -> dict:
    message = json.loads(text, object_pairs_hook=unique)
    require(type(message.get("v", 1)) is not int or message.get("v", 1) == 1, "unsupported_version")
    require(fits(message, type_), "bad_message", f"not of the form of {type_}")
    return message


def softmax(z: np.ndarray) -> np.ndarray:
    e = np.exp(z - z.max(-1, keepdims=True))
    return e / e.sum(-1, keepdims=True)


class GPT2:
    """The model: weights `w` and their gradients `g`. In its methods, `dx` is the gradient with respect to `x`."""

    def __init__(self, weights: dict, heads: int, layers: int) -> None:
        self.w, self.heads, self.layers = weights, heads, layers
        self.g = {name: np.zeros_like(tensor) for name, tensor in weights.items()}

    def gradient(self, windows: np.ndarray, check: Callable[[], None]) -> float:
        """Return the mean loss over `windows` [n, L + 1]; add its gradient to `g`. `check` may raise, to stop this."""
        wte, targets, loss = self.w["wte.weight"], windows[:, 1:], 0.0
        for window in windows:
            check()
            x, saved = wte[window[:-1]] + self.w["wpe.weight"][: len(window) - 1], []
            for layer in range(self.layers):
                x, *values = self._block(x, f"h.{layer}")
                saved.append(values)
            h, *norm = self._norm(x, "ln_f")
            p, hit = softmax(h @ wte.T), (np.arange(len(h)), window[1:])
            loss -= float(np.log(p[hit], dtype=np.float64).sum()) / targets.size
            p[hit] -= 1
            p /= targets.size
            self.g["wte.weight"] += p.T @ h
            dx = self._norm_back(p @ wte, "ln_f", *norm)
            for layer in reversed(range(self.layers)):
                dx = self._block_back(dx, f"h.{layer}", saved[layer])
            np.add.at(self.g["wte.weight"], window[:-1], dx)
            self.g["wpe.weight"][: len(dx)] += dx
        return loss

    def _block(self, x: np.ndarray, name: str) -> tuple:
        (t, c), d = x.shape, x.shape[1] // self.heads
        a, *norm_1 = self._norm(x, f"{name}.ln_1")
        q, k, v = self._affine(a, f"{name}.attn.c_attn").reshape(t, 3, self.heads, d).transpose(1, 2, 0, 3)
        p = softmax(np.where(np.tri(t, dtype=bool), q @ k.swapaxes(1, 2) / math.sqrt(d), np.float32(-np.inf)))
        y = (p @ v).swapaxes(0, 1).reshape(t, c)
        x = x + self._affine(y, f"{name}.attn.c_proj")
        m, *norm_2 = self._norm(x, f"{name}.ln_2")
        u = self._affine(m, f"{name}.mlp.c_fc")
        s = np.tanh(math.sqrt(2 / math.pi) * (u + 0.044715 * u * u * u))
        f = 0.5 * u * (1 + s)
        return x + self._affine(f, f"{name}.mlp.c_proj"), a, norm_1, q, k, v, p, y, m, norm_2, u, s, f

    def _block_back(self, dx: np.ndarray, name: str, values: list) -> np.ndarray:
        a, norm_1, q, k, v, p, y, m, norm_2, u, s, f = values
        df = self._affine_back(dx, f"{name}.mlp.c_proj", f)
        du = df * 0.5 * (1 + s + u * (1 - s * s) * math.sqrt(2 / math.pi) * (1 + 0.134145 * u * u))
        dx = dx + self._norm_back(self._affine_back(du, f"{name}.mlp.c_fc", m), f"{name}.ln_2", *norm_2)
        do = self._affine_back(dx, f"{name}.attn.c_proj", y).reshape(len(y), self.heads, -1).swapaxes(0, 1)
        dp = do @ v.swapaxes(1, 2)
        ds = p * (dp - (dp * p).sum(-1, keepdims=True)) / math.sqrt(q.shape[2])
        dqkv = np.stack((ds @ k, ds.swapaxes(1, 2) @ q, p.swapaxes(1, 2) @ do)).transpose(2, 0, 1, 3)
        da = self._affine_back(dqkv.reshape(len(y), -1), f"{name}.attn.c_attn", a)
        return dx + self._norm_back(da, f"{name}.ln_1", *norm_1)

    def _affine(self, x: np.ndarray, name: str) -> np.ndarray:
        return x @ self.w[f"{name}.weight"] + self.w[f"{name}.bias"]

    def _affine_back(self, dy: np.ndarray, name: str, x: np.ndarray) -> np.ndarray:
        self.g[f"{name}.weight"] += x.T @ dy
        self.g[f"{name}.bias"] += dy.sum(0)
        return dy @ self.w[f"{name}.weight"].T

    def _norm(self, x: np.ndarray, name: str) -> tuple:
        x = x - x.mean(-1, keepdims=True)
        scale = 1 / np.sqrt((x * x).mean(-1, keepdims=True) + 1e-5)
        return x * scale * self.w[f"{name}.weight"] + self.w[f"{name}.bias"], x * scale, scale

    def _norm_back(self, dy: np.ndarray, name: str, unit: np.ndarray, scale: np.ndarray) -> np.ndarray:
        self.g[f"{name}.weight"] += (dy * unit).sum(0)
        self.g[f"{name}.bias"] += dy.sum(0)
        d = dy * self.w[f"{name}.weight"]
        return scale * (d - d.mean(-1, keepdims=True) - unit * (d * unit).mean(-1, keepdims=True))


class Text:
    """The embedded corpus, and the windows of it that an order names."""

    def __init__(self, assets: Path) -> None:
        raw = lzma.decompress((assets / "sotu.xz").read_bytes())
        bpe, pools = gzip.decompress((assets / "vocab.bpe.gz").read_bytes()), {"assign": [], "report": [], "score": []}
        for number, address in enumerate(raw.decode().removeprefix("# ").split("\n# ")):
            pools[{9: "score", 19: "report"}.get(number % 20, "assign")] += address.rstrip("\n").split("\n")[1:]
        self._pages = list(zip(*[iter(pools["assign"])] * 8, strict=False))  # 8 documents each; the rest is not used
        self.facts = {"version": 1, "scheme": 1, "source": "sample", "page_documents": 8}
        self.facts |= {"files": [["sotu.txt", len(raw), sha256(raw).hexdigest()]], "tokenizer": sha256(bpe).hexdigest()}
        self.facts["pools"] = {pool: len(documents) // 8 for pool, documents in pools.items()}
        plain = [*range(33, 127), *range(161, 173), *range(174, 256)]
        order = plain + sorted(set(range(256)) - set(plain))
        symbols = dict(zip(map(chr, (*plain, *range(256, 324))), order, strict=True))
        merges = (bytes(symbols[c] for c in line.replace(" ", "")) for line in bpe.decode().split("\n")[1:-1])
        ranks = {token: rank for rank, token in enumerate((*(bytes([byte]) for byte in order), *merges))}
        self.encode = tiktoken.Encoding("", pat_str=PATTERN, mergeable_ranks=ranks, special_tokens={}).encode_ordinary

    def windows(self, order: dict, manifest: bytes) -> np.ndarray:
        """Return the windows of an order, [n, seq_len + 1]. Refuses a manifest that describes another text."""
        m, share, found = json.loads(manifest), order["assignment"], []
        settings = {key: int(m[key]) for key in ("max_pages", "max_slots", "seed", "seq_len", "span")}
        require(canonical(self.facts | settings).encode() == manifest, "wrong_manifest", "another text")
        require(0 <= m["seed"] < 1 << 53, "wrong_manifest", "seed out of bounds")
        size = m["seq_len"]
        for page, row in zip(share["pages"], share["windows"], strict=True):
            require(page < len(self._pages), "wrong_assignment", f"no page {page}")
            stream = [token for document in self._pages[page] for token in (50256, *self.encode(document))]
            found += [stream[place * size : (place + 1) * size + 1] for place in row]
        fit = found and 0 < size <= order["model"]["block_size"] and {len(window) for window in found} == {size + 1}
        require(fit, "wrong_assignment", "longer than the model or the page")
        return np.array(found)


def write_body(tensors: dict, **header: dict) -> bytes:
    end = 0
    for name, tensor in tensors.items():
        header[name] = {"data_offsets": [end, end := end + tensor.nbytes], "dtype": "F32", "shape": tensor.shape}
    text = canonical(header).encode()
    text += b" " * (-(8 + len(text)) % 64)
    return b"".join((len(text).to_bytes(8, "little"), text, *(tensor.tobytes() for tensor in tensors.values())))


def read_body(body: bytes) -> tuple[dict, str]:
    """Return the tensors in a body, by name, and their model digest, to compare with the one in the order."""
    data, tensors, lines = 8 + int.from_bytes(body[:8], "little"), {}, ""
    for name, entry in sorted(json.loads(body[8:data]).items()):
        if name != "__metadata__":
            require(entry["dtype"] == "F32", "wrong_dtype", name)
            (start, end), shape = entry["data_offsets"], entry["shape"]
            tensors[name] = np.frombuffer(body[data + start : data + end], "<f4").reshape(shape)
            lines += f"{name} {','.join(map(str, shape))} {blake3(tensors[name].tobytes()).hexdigest()}\n"
    return tensors, blake3(lines.encode()).hexdigest()


def to_address(public: bytes) -> str:
    raw = b"\x2a" + public
    number = int.from_bytes(raw + blake2b(b"SS58PRE" + raw).digest()[:2], "big")
    return "".join(BASE58[number // 58**place % 58] for place in reversed(range(50))).lstrip("1")


def verify(address: str, message: bytes, signature: str) -> None:
    number = sum(BASE58.find(letter) * 58**place for place, letter in enumerate(reversed(address)))
    public = ((number >> 16) % (1 << 256)).to_bytes(32, "big")
    try:
        good = to_address(public) == address and sr25519.verify(bytes.fromhex(signature), message, public)
    except ValueError:  # not a signature or not a key at all
        good = False
    require(good, "bad_signature", f"not signed by {address}")


def check(order: dict) -> None:
    """Refuse an order that this miner cannot carry out. Sequence and reasons are those of "Rules of an order"."""
    model, state, share = {"vocab_size": 50257} | order["model"], order["state"][0], order["assignment"]
    require(order.get("strategy", "mean_gradient") == "mean_gradient", "unsupported_strategy", "mean_gradient only")
    sound = min(model.values()) > 0 == model["n_embd"] % model["n_head"] and model["vocab_size"] >= 50257
    require(sound and order["budget_seconds"] > 0, "bad_message", "out of bounds")
    c, rows = model["n_embd"], share["windows"]
    size = 4 * c * (model["vocab_size"] + model["block_size"] + 2 + model["n_layer"] * (12 * c + 13))  # in fp32
    require(size <= 1024 * MIB, "unsupported_model", "too large")
    plain = len(order["state"]) == 1 and state.get("base") is None and state["codec"] == "fp32"
    require(plain, "unsupported_codec", "complete weights in fp32 only")
    require(size + 10 <= state["length"] <= size + 8 + MIB, "wrong_state", "not the length of this model")
    require(share["manifest_length"] <= 8 * MIB, "too_large", "manifest")
    once = all(len(set(numbers)) == len(numbers) for numbers in (share["pages"], *rows))
    require(once and any(rows) and len(rows) == len(share["pages"]), "wrong_assignment", "repeated or missing windows")
    require("fp32" in order["answer_codecs"], "unsupported_codec", "gradients in fp32 only")
    require(size < order["caps"]["answer_bytes"], "too_large", "the gradient")


class Work(threading.Thread):
    """An accepted order: waits for its blobs, computes the gradient, signs the answer, and sets `done`."""

    def __init__(self, order: dict, work_id: str, miner: "Miner") -> None:
        super().__init__(daemon=True)
        self.order, self.id, self.caller, self._miner = order, work_id, order["sender"], miner
        share, state = order["assignment"], order["state"][0]
        self.lengths = {share["manifest"]: share["manifest_length"], state["digest"]: state["length"]}
        self.blobs, self.done, self.answer, self.digest, self.body = {}, threading.Event(), None, "", b""
        self.until, self.stopped, self.forgotten = time.monotonic() + order["budget_seconds"], False, False
        self.text_checked, self.failure = threading.Event(), None
        self.touched = time.monotonic()  # time of the last request about this order

    def holds(self, other: dict) -> bool:
        """Whether `other`, if it is an order of another run, has to wait for this one."""
        silent, own = time.monotonic() - self.touched, other["sender"] == self.caller
        unused = self.forgotten or self.failure or (silent > (3 if own else 60) and (own or self.done.is_set()))
        return not unused and (own, other["run_id"]) != (True, self.order["run_id"])

    def check(self) -> None:
        require(not self.stopped, "cancelled", "called off")
        reason = "late" if len(self.blobs) == len(self.lengths) else "timed_out"
        require(time.monotonic() < self.until, reason, "out of time")

    def lacks(self, digest: str) -> int:
        """Return how many bytes of a blob are missing. If the order has already failed, raises its failure instead."""
        require(digest in self.lengths, "unknown_blob", "the order does not name it")
        if self.blobs:
            self.text_checked.wait(3)
        if self.failure:
            raise Refusal(*self.failure)
        return 0 if digest in self.blobs else self.lengths[digest]

    def wait_for(self, digest: str) -> bytes:
        while digest not in self.blobs:
            self.check()
            time.sleep(0.02)
        return self.blobs[digest]

    def run(self) -> None:
        order, says = self.order, {"work_id": self.id, "sender": self._miner.address, "receiver": self.caller}
        try:
            windows = self._miner.text.windows(order, self.wait_for(order["assignment"]["manifest"]))
            self.text_checked.set()
            (weights, parent), start = read_body(self.wait_for(order["state"][0]["digest"])), time.monotonic()
            require(parent == order["parent"], "wrong_state", "not the model that the order names")
            loss, self.body = self._miner.compute(order, weights, windows, self.check)
            require(math.isfinite(loss), "compute_failed", f"the loss is {loss}")
            self.digest = blake3(self.body).hexdigest()
            require(len(self.body) <= order["caps"]["answer_bytes"], "too_large", "the answer")
            blob = {"digest": self.digest, "length": len(self.body), "codec": "fp32"}
            claims = {"claimed_loss": loss, "tokens": windows[:, 1:].size, "seconds": time.monotonic() - start}
            kind, said = "contribution", {"parent": parent, "blob": blob, **claims}
        except (Refusal, MemoryError, *MALFORMED) as error:
            reason, detail = error.args if isinstance(error, Refusal) else ("compute_failed", type(error).__name__)
            kind, said = "failure", {"reason": reason, "detail": detail}
            self.stopped = reason in ("cancelled", "late", "timed_out")  # the same order may then start again
            self.failure = reason, detail
        self.answer = self._miner.seal(kind, says | said | {"run_id": order["run_id"], "round": order["round"]})
        self.done.set()
        self.text_checked.set()
        print(f"round {order['round']!r}: {kind} {self.answer['payload']}", flush=True)


class Miner(ThreadingHTTPServer):
    """The server. It works on one order at a time, and only for callers that sign their requests."""

    def __init__(self, port: int, seed: bytes, text: Text, journal: Path) -> None:
        super().__init__(("127.0.0.1", port), Axon)
        self._pair, self.text, self._journal, self.lock = sr25519.pair_from_seed(seed), text, journal, threading.Lock()
        self._taken = json.loads(journal.read_text()) if journal.exists() else {}
        self.address, self.work, self.seen = to_address(self._pair[0]), None, {}

    def compute(self, order: dict, weights: dict, windows: np.ndarray, check: Callable) -> tuple[float, bytes]:
        model = GPT2(weights, order["model"]["n_head"], order["model"]["n_layer"])
        return model.gradient(windows, check), write_body(model.g)

    def seal(self, kind: str, message: dict) -> dict:
        payload = canonical(message)
        signature = sr25519.sign(self._pair, f"fedgpt2/1/{kind}\n{payload}".encode()).hex()
        return {"kind": kind, "payload": payload, "signer": self.address, "signature": signature}

    def open(self, envelope: dict, kind: str, caller: str) -> dict:
        require(envelope["kind"] == kind, "bad_message", f"not an envelope of the {kind}")
        require(envelope["signer"] == caller, "bad_signature", "signed by another key than the request")
        verify(caller, f"fedgpt2/1/{kind}\n{envelope['payload']}".encode(), envelope["signature"])
        message = parse(envelope["payload"], kind.capitalize())
        require(message["sender"] == caller, "bad_signature", "names another sender than its signer")
        require(message["receiver"] == self.address, "wrong_receiver", f"the {kind} is for somebody else")
        return message

    def take(self, caller: str, envelope: dict) -> dict:
        """Check an order, record it on disk and start it. The same order again continues the work already begun."""
        order, name = self.open(envelope, "order", caller), sha256(envelope["payload"].encode()).hexdigest()
        check(order)
        run, age = f"{self.address} {caller} {order['run_id']}", [order["attempt"], order["round"]]
        with self.lock:
            work, (newest, known) = self.work, self._taken.get(run, ([-1], ""))
            if work is None or work.id != name or work.stopped:
                require(age > newest or name == known, "stale_order", f"{age} after {newest}")
                if work is not None:
                    require(not work.holds(order), "busy", "at work for another run")
                    work.stopped = True
                self._taken[run] = age, name
                draft = self._journal.with_suffix(".new")
                draft.write_text(json.dumps(self._taken))
                draft.replace(self._journal)
                work = self.work = Work(order, name, self)
                work.start()
        lacks = [{"digest": digest, "have": 0} for digest in work.lengths if digest not in work.blobs]
        return {"work_id": name, "lacks": lacks}


class Axon(BaseHTTPRequestHandler):
    """Answers the requests of one connection, in a thread of its own."""

    protocol_version, timeout = "HTTP/1.1", 30

    def handle(self) -> None:
        with suppress(OSError):  # the connection is lost
            super().handle()

    def do_GET(self) -> None:
        try:
            self._reply(*self._answer(int(self.headers.get("Content-Length", "-1"))))
        except (Refusal, *MALFORMED) as error:
            reason, detail = error.args if isinstance(error, Refusal) else ("bad_message", type(error).__name__)
            self._reply(400, {"reason": reason, "detail": detail}, {"Connection": "close"})  # a body may be unread

    do_POST = do_PUT = do_DELETE = do_HEAD = do_PATCH = do_GET

    def _answer(self, length: int) -> tuple:
        require(REQUEST.fullmatch(f"{self.command} {self.path}"), "bad_message", "no such request")
        require(not re.search(r"(?im)^(forwarded|via|x-forwarded-.*)$", "\n".join(self.headers)), "forwarded")
        (what, name, value), miner = re.findall(r"/v1/([a-z]+)/?(\w*)(?:\?[a-z]+=(\w+))?", self.path)[0], self.server
        if what == "info":
            info = {"hotkey": miner.address, "versions": [1], "package": "numpy_miner", "message_bytes": MIB}
            info |= {"state_codecs": ["fp32"], "gradient_codecs": ["fp32"], "strategies": ["mean_gradient"]}
            return 200, miner.seal("info", info | {"challenge": value})
        body = self._read(length, MIB) if self.command == "POST" else b""
        caller, work = self._caller(body), miner.work
        mine = work and not work.forgotten and work.caller == caller and (what == "blobs" or name == work.id)
        unknown = "unknown_blob" if what == "blobs" else "unknown_work"
        require(self.command == "POST" or mine, unknown, "no such order in hand")
        if mine:
            work.touched = time.monotonic()
        match self.command, what:
            case "POST", "work":
                return 202, miner.take(caller, parse(body, "Envelope"))
            case "POST", "receipts":
                receipt = miner.open(parse(body, "Envelope"), "receipt", caller)
                print(f"round {receipt['round']!r}: receipt {canonical(json.loads(body))}", flush=True)
                if work and (work.caller, work.id) == (caller, receipt["work_id"]):
                    work.stopped = work.forgotten = True
            case "GET", "work":
                seconds = min(60, int(value or 0))
                work.touched += seconds  # the validator is there for as long as it waits
                done = work.done.wait(seconds)
                work.touched = time.monotonic()
                return 200, {"state": "done", "answer": work.answer} if done else {"state": "pending"}
            case "DELETE", "work":
                work.stopped = work.forgotten = True
            case "PUT", "blobs":
                require(length == work.lacks(name) > 0, "wrong_length", f"{work.lacks(name)} bytes are missing")
                data = self._read(length, length)
                require(blake3(data).hexdigest() == name, "digest_mismatch", "other bytes than named")
                work.blobs[name] = data
            case "GET", "blobs":
                require(work.done.is_set() and name == work.digest, "unknown_blob", "not the answer in hand")
                asked, size = re.fullmatch(r"bytes=(\d{1,16})-", self.headers.get("Range", "")), len(work.body)
                first = int(asked[1]) if asked else 0
                part = {"Content-Range": f"bytes {first}-{size - 1}/{size}"} if asked else {}
                return (206 if asked else 200, work.body[first:], part) if first < size else (416,)
        return (204,)

    def _caller(self, body: bytes) -> str:
        """Return the hotkey that signed this request (scheme btauth/1). Accepts each request only once."""
        names, miner = ("Version", "Hotkey", "Receiver", "Nonce", "Signature", "Crypto"), self.server
        line = " ".join(value for name in names for value in self.headers.get_all(f"X-Bittensor-{name}", ()))
        shape = re.fullmatch(r"1 (\w{1,60}) (\w{1,60}) ([1-9]\d{0,19}) 0x([0-9a-f]{128})( sr25519)?", line, re.ASCII)
        require(shape, "bad_message", "headers out of shape")
        sender, receiver, nonce, signature, _ = shape.groups()
        require(receiver == miner.address, "wrong_receiver", "the request is for somebody else")
        age, digest = (time.time_ns() - int(nonce)) / 1e9, sha256(body)
        require(-2 <= age <= 10, "stale_request", f"the request is {age:.1f} s old")
        signed = ("btauth/1", "sr25519", self.command, self.path, digest.hexdigest(), nonce, sender, receiver)
        stated = f"sha-256=:{b64encode(digest.digest()).decode()}:"
        with miner.lock:
            miner.seen = {pair: until for pair, until in miner.seen.items() if until > time.monotonic()}
            require((sender, nonce) not in miner.seen, "replay", "accepted before")
            announced = self.headers.get("Content-Digest", stated)
            require(announced == stated, "bad_signature", "another body than announced")
            verify(sender, "\n".join(signed).encode(), signature)
            miner.seen[sender, nonce] = time.monotonic() + 15
        return sender

    def _read(self, length: int, most: int) -> bytes:
        """Read the body. If the client waits for `100 Continue` before it sends the body, send that first."""
        require(0 <= length <= most, "too_large" if length > 0 else "wrong_length", f"0 to {most} bytes")
        if self.headers.get("Expect", "").lower() == "100-continue":
            super().handle_expect_100()
        return self.rfile.read(length)

    def _reply(self, status: int, content: dict | bytes = b"", headers: dict | None = None) -> None:
        form, body = "octet-stream", content
        if isinstance(content, dict):
            form, body = "json", canonical(content).encode()
        headers = {"Content-Type": f"application/{form}", "Content-Length": len(body), **(headers or {})}
        self.send_response(status)
        for name, value in ({} if status == 204 else headers).items():
            self.send_header(name, str(value))
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else body)

    def handle_expect_100(self) -> bool:
        return True  # `_read` sends `100 Continue`

    def log_message(self, *_: object) -> None: ...


def main(kind: type[Miner]) -> None:
    parser = argparse.ArgumentParser(description="A federated GPT-2 miner in numpy.", allow_abbrev=False)
    parser.add_argument("--port", type=int, default=8095, help="0 takes a free one")
    parser.add_argument("--assets", type=Path, required=True, help="folder with sotu.xz and vocab.bpe.gz")
    parser.add_argument("--hotkey-file", type=Path, help="unencrypted Bittensor hotkey; without it a fresh key")
    parser.add_argument("--journal", type=Path, default=Path("numpy_miner.json"), help="remembers the orders taken")
    args = parser.parse_args()
    seed = json.loads(args.hotkey_file.read_text())["secretSeed"] if args.hotkey_file else "0x" + secrets.token_hex(32)
    miner = kind(args.port, bytes.fromhex(seed[2:]), Text(args.assets), args.journal)
    print(f"listening on 127.0.0.1:{miner.server_port} as {miner.address}", flush=True)
    miner.serve_forever()


if __name__ == "__main__":
    main(Miner)
