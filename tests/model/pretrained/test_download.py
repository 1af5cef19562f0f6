"""Models from a hub on loopback: which files are fetched, with which token, and what works without the hub."""

import asyncio
import hashlib
import json
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
import torch
from huggingface_hub import HfApi, constants
from safetensors.torch import save_file

from fedgpt2.api.language_model import open_any
from fedgpt2.config import Model
from fedgpt2.errors import UsageError
from fedgpt2.event_loop import Stop, Stopped
from fedgpt2.model.pretrained.download import find_model
from fedgpt2.model.pretrained.initial_model import sized
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.validator.initial_weights import fetch_initial_weights
from tests.model.pretrained.folders import bare_model, change_json
from tests.support.waiting import TIMEOUT

COMMIT, NAME = "c" * 40, "owner/model"


class Handler(BaseHTTPRequestHandler):
    """Serves the files of `server.folder` as the repository NAME."""

    def do_GET(self):
        self.server.tokens.add(self.headers["Authorization"])
        files = {file.name: file.read_bytes() for file in self.server.folder.iterdir()}
        if "/resolve/" in self.path:
            name = self.path.rpartition("/")[2]
            self.server.fetched.add(name)
            self.answer(files[name])
        elif "/tree/" in self.path:
            listing = [{"type": "file", "path": name, "size": len(raw), "oid": oid(raw)} for name, raw in files.items()]
            self.answer(json.dumps(listing).encode())
        else:
            self.answer(json.dumps({"id": NAME, "sha": COMMIT}).encode())

    do_HEAD = do_GET

    def answer(self, body):
        self.send_response(200)
        for name, value in {"Content-Length": len(body), "ETag": oid(body), "X-Repo-Commit": COMMIT}.items():
            self.send_header(name, str(value))
        self.end_headers()
        self.wfile.write(body if self.command == "GET" else b"")

    def log_message(self, *_):
        pass


def oid(raw):
    return hashlib.sha256(raw).hexdigest()[:40]


@pytest.fixture
def hub(tmp_path, monkeypatch):
    """A hub with a model in two shards, an added token, and weights in another format."""
    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    server.folder, server.tokens, server.fetched = tmp_path / "repository", set(), set()
    server.tensors = bare_model(server.folder, 50258)
    (server.folder / "model.safetensors").rename(server.folder / "pytorch_model.bin")
    shards = {name: f"model-0000{1 + ('wte' in name)}-of-00002.safetensors" for name in server.tensors}
    for shard in set(shards.values()):
        save_file({name: t for name, t in server.tensors.items() if shards[name] == shard}, server.folder / shard)
    (server.folder / "model.safetensors.index.json").write_text(json.dumps({"weight_map": shards}))
    (server.folder / "added_tokens.json").write_text('{"<a>": 50257}')
    endpoint = f"http://127.0.0.1:{server.server_port}"
    values = {
        "ENDPOINT": endpoint,
        "HUGGINGFACE_CO_URL_TEMPLATE": endpoint + "/{repo_id}/resolve/{revision}/{filename}",
        "HF_HUB_CACHE": str(tmp_path / "cache"),
        "HF_HUB_OFFLINE": False,
        "HF_HUB_DISABLE_TELEMETRY": True,
        "HF_HUB_DISABLE_IMPLICIT_TOKEN": False,
    }
    for name, value in values.items():
        monkeypatch.setattr(constants, name, value)
    monkeypatch.setenv("HF_TOKEN", "hf_secret")
    assert HfApi().endpoint == endpoint
    threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    yield server
    server.shutdown()
    server.server_close()


@pytest.mark.slow
@pytest.mark.parametrize("withheld", [False, True])
def test_shards_and_added_tokens_are_fetched_and_then_cached(hub, monkeypatch, withheld):
    monkeypatch.setattr(constants, "HF_HUB_DISABLE_IMPLICIT_TOKEN", withheld)
    for offline in (False, True):
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", offline)
        model = open_any(NAME)
        assert torch.equal(model.network.wte.weight, hub.tensors["wte.weight"])
        assert model.tokenizer.encode("<a>").tolist() == [50257]
    assert "pytorch_model.bin" not in hub.fetched
    assert hub.tokens == {None if withheld else "Bearer hf_secret"}


def test_the_shards_of_another_architecture_are_not_fetched(hub):
    change_json(hub.folder / "config.json", model_type="vit")
    with pytest.raises(UsageError, match="'vit'"):
        open_any(NAME)
    assert not any("-of-" in name for name in hub.fetched)


def test_a_repository_without_safetensors(hub):
    for file in hub.folder.glob("*.safetensors*"):
        file.unlink()
    with pytest.raises(UsageError, match=f"from_pretrained..{NAME}"):
        open_any(NAME)


def test_progress_is_reported_in_place_of_the_bars_of_the_hub(hub, monkeypatch, capsys):
    monkeypatch.setattr(constants, "DOWNLOAD_CHUNK_SIZE", 50_000)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    shares = []
    find_model(NAME, progress=shares.append)
    assert any(0.3 < share < 0.7 for share in shares)
    assert shares[-1] == 1
    assert capsys.readouterr() == ("", "")


async def test_a_stop_does_not_wait_for_the_hub_and_ends_the_download(hub, monkeypatch, tmp_path):
    model = sized(Model(init=NAME))
    loop = asyncio.get_running_loop()
    stop = Stop()
    stopped = threading.Event()
    answer = Handler.answer

    def stall(handler, body):
        if handler.command == "GET" and handler.path.endswith(".safetensors"):
            loop.call_soon_threadsafe(stop.set)
            stopped.wait(TIMEOUT)
        answer(handler, body)

    monkeypatch.setattr(Handler, "answer", stall)
    before = set(threading.enumerate())
    with pytest.raises(Stopped):
        await fetch_initial_weights(model, stop, Observer())
    downloads = [thread for thread in set(threading.enumerate()) - before if "ThreadPoolExecutor" in thread.name]
    stopped.set()
    assert downloads
    async with asyncio.timeout(TIMEOUT):  # one that is only starting cannot be joined yet
        while set(downloads) & set(threading.enumerate()):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    assert not list((tmp_path / "cache").rglob("*.safetensors"))


def test_cached_files_draw_no_bars(hub, monkeypatch, capsys):
    find_model(NAME)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    find_model(NAME)
    assert capsys.readouterr() == ("", "")
