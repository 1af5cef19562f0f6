"""Write f459135-texts.tar.xz: `python -m tests.released.make_texts CHECKOUT`, with a checkout of f459135."""

import hashlib
import os
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from fedgpt2.config import Data
from fedgpt2.data.sources import open_corpus
from tests.data.writers import documents_of, json_lines, lines, parquet, save, table
from tests.released.archives import HERE

ARCHIVE = HERE / "f459135-texts.tar.xz"
SEQ_LEN, SEED = 32, 1


def write_texts(folder):
    """Write a folder for each kind of text. Those under `right` are read as they should be, the others are not."""
    texts = documents_of(1, 900, (60, 120), odd=[])
    some = texts[:200]
    titles = ("The Night Train", "The Test of Time", "Winter")
    files = {
        "right/records/a.jsonl": json_lines(some),
        "right/table/a.csv": table(some),
        "right/separated/a.txt": "<|endoftext|>".join(some),
        "right/groups/a.parquet": parquet(texts[:600], row_group_size=30, compression="none"),
        "right/splits/train.jsonl": json_lines(some),
        "right/splits/test.jsonl": json_lines(texts[200:250]),
        **{f"right/notes/{i:03}.txt": "\n".join(texts[3 * i : 3 * i + 3]) for i in range(170)},
        "wrong/book/a.txt": "\n\n".join(texts),
        "wrong/story/a.txt": "\n\n".join(some),
        "wrong/prompts/a.jsonl": lines({"prompt": text, "completion": "yes"} for text in some),
        "wrong/joined/a.jsonl": json_lines(some) + json_lines(texts[200:300], "content"),
        "wrong/turns/a.jsonl": lines({"role": ("user", "assistant")[i % 2], "content": some[i]} for i in range(200)),
        **{f"wrong/titles/{title}.jsonl": json_lines(texts[200 * i :][:200]) for i, title in enumerate(titles)},
    }
    for path, content in files.items():
        save(folder / path, content)
    save(folder / "wrong/mixed/a.jsonl", json_lines(some).encode() + '{"text": "né"}\n'.encode() + b'{"text": "\xe9"}')


def settings_of(folder, cache):
    return Data(source=str(folder), cache=str(cache), encoding="cp1252" if folder.name == "mixed" else "")


def tokens_digest(corpus):
    pools = sorted(corpus.manifest.pools, key=("assign", "score", "report").index)
    pages = (corpus.tokens(pool, page) for pool in pools for page in range(corpus.manifest.pools[pool]))
    return hashlib.sha256(b"".join(page.tobytes() for page in pages)).hexdigest()


def pack():
    with tempfile.TemporaryDirectory() as temporary, tarfile.open(ARCHIVE, "w:xz", preset=9) as archive:
        root = Path(temporary, "texts")
        write_texts(root)
        for folder in sorted(root.glob("*/*")):
            corpus = open_corpus(settings_of(folder, Path(temporary, "cache")), SEQ_LEN, SEED)
            folder.with_suffix(".manifest").write_bytes(corpus.manifest.to_bytes())
            folder.with_suffix(".sha256").write_text(tokens_digest(corpus))
        archive.add(root, root.name)


if __name__ == "__main__":
    source = str(Path(sys.argv[1], "src").resolve())
    if os.environ.get("PYTHONPATH") == source:
        pack()
    else:
        subprocess.run(
            [sys.executable, "-m", __spec__.name, sys.argv[1]], env=os.environ | {"PYTHONPATH": source}, check=True
        )
