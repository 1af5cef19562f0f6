"""A cache that 0a6a106 wrote is read, and stays as that version needs it."""

import os

import blake3
import numpy as np
import pytest

from fedgpt2.config import Data
from fedgpt2.data.page_source import Pool
from fedgpt2.data.sources import open_source
from fedgpt2.data.store import Store
from fedgpt2.data.tokens import TokenCache, pack
from tests.federation.federation import write_corpus
from tests.released.archives import unpack

from .test_parquet_source import UNEVEN, written


def put_as_released(store, kind, name, data):
    path = store.folder / kind / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)
    path.with_name(f"{name}.b3").write_text(f"{blake3.blake3(data).hexdigest()} {len(data)}\n")
    return path


def files(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def test_its_pages_are_read_and_left_as_they_are(tmp_path):
    unpack("first", tmp_path)
    before = files(tmp_path / "cache")
    source = open_source(Data(source=f"text:{write_corpus(tmp_path / 'corpus.txt')}", cache=str(tmp_path / "cache")))
    cache = TokenCache(source)
    assert np.array_equal(cache.get(Pool.REPORT, 0), pack(source.documents(Pool.REPORT, 0)))
    assert cache.fetched == 0
    assert source.store.names(cache.kind) == ["report-00000000.u16"]
    assert before.items() <= files(tmp_path / "cache").items()


def test_its_parquet_footers_are_read_and_left_as_they_are(tmp_path):
    written(tmp_path, UNEVEN)
    config = Data(source=f"parquet:{tmp_path}/**/*.parquet", cache=str(tmp_path / "cache"))
    source = open_source(config)
    for name in source.store.names("footers"):
        put_as_released(source.store, "footers", name, source.store.get("footers", name)[:-8])
    before = files(tmp_path / "cache")
    assert open_source(config).documents(Pool.ASSIGN, 0) == source.documents(Pool.ASSIGN, 0)
    assert files(tmp_path / "cache") == before


def test_a_file_whose_digest_is_still_to_come_is_not_removed(tmp_path):
    store = Store.open(str(tmp_path), 1.0)
    path = put_as_released(store, "k", "a", b"bytes")
    path.with_name("a.b3").unlink()
    assert store.get("k", "a") is None
    assert path.read_bytes() == b"bytes"


@pytest.mark.parametrize("damage", [b"byteS", b"byte", b""])
def test_a_damaged_file_is_replaced_with_its_digest(tmp_path, damage):
    store = Store.open(str(tmp_path), 1.0)
    path = put_as_released(store, "k", "a", b"bytes")
    path.write_bytes(damage)
    assert store.get("k", "a") is None
    store.put("k", "a", b"bytes")
    assert (store.get("k", "a"), list(path.parent.iterdir())) == (b"bytes", [path])


def test_a_full_cache_removes_a_file_and_its_digest_together(tmp_path):
    store = Store.open(str(tmp_path), 1500 / 1e9)
    unused, used = (put_as_released(store, "k", name, bytes(1000)) for name in ("unused", "used"))
    os.utime(used.with_name("used.b3"), (0, 0))  # reading renews only the file itself
    os.utime(unused, (1, 1))
    store.trim()
    assert sorted(path.name for path in used.parent.iterdir()) == ["used", "used.b3"]
