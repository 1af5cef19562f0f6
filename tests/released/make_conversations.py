"""Write 38efb05-conversations.tar.xz: `python -m tests.released.make_conversations CHECKOUT`, with one of 38efb05."""

import os
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from fedgpt2.config import Data
from fedgpt2.data.sources import open_corpus
from fedgpt2.model.chat.template import PLAIN, ChatTemplate
from tests.data.writers import documents_of, lines, save
from tests.released.archives import HERE
from tests.released.make_texts import SEED, SEQ_LEN, tokens_digest

ARCHIVE = HERE / "38efb05-conversations.tar.xz"
TEMPLATES = {
    "plain": PLAIN,
    "own": ChatTemplate("{% for m in messages %}[{{ m.role }}] {{ m.content }}<|endoftext|>\n{% endfor %}"),
}
DATA = Data(source="chat.jsonl", cache="cache")
FLAGS = (
    *("simulate", "--miners", "2", "--model.preset", "1x1x8x16", "--model.vocabulary", "300", "--run.dir", "run"),
    *("--data.source", DATA.source, "--data.cache", DATA.cache, "--checkpoint.keep", "1"),
)


def pack():
    with tempfile.TemporaryDirectory() as temporary, tarfile.open(ARCHIVE, "w:xz", preset=9) as archive:
        os.chdir(temporary)
        pairs = zip(documents_of(0, 300, (3, 6)), documents_of(1, 300, (1, 4)), strict=True)
        save(Path(DATA.source), lines({"question": question, "answer": answer} for question, answer in pairs))
        for name, template in TEMPLATES.items():
            corpus = open_corpus(DATA, SEQ_LEN, SEED, template=template)
            Path(f"{name}.manifest").write_bytes(corpus.manifest.to_bytes())
            Path(f"{name}.sha256").write_text(tokens_digest(corpus))
        subprocess.run([sys.executable, "-m", "fedgpt2", *FLAGS, "--rounds", "2"], check=True)
        for name in sorted({*os.listdir()} - {DATA.cache}):
            archive.add(name)


if __name__ == "__main__":
    source = str(Path(sys.argv[1], "src").resolve())
    if os.environ.get("PYTHONPATH") == source:
        pack()
    else:
        environment = os.environ | {"PYTHONPATH": source}
        subprocess.run([sys.executable, "-m", __spec__.name, sys.argv[1]], env=environment, check=True)
