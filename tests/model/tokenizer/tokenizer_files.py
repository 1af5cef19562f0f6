"""Small texts in other scripts, and tokenizer.json files: trained on these, or made to do harm."""

import json
import random

from fedgpt2.model.tokenizer.bpe_training import train_bpe

ALPHABETS = {
    "cyrillic": "оеаинтсрвлкмдпуяыьгзбчйхжшюцщэфъё",
    "korean": "".join(chr(0xAC00 + 37 * i) for i in range(200)),
}


def paragraphs(script, count, words=2000, seed=0):
    """Paragraphs of 40 invented words, of which few are frequent."""
    draw = random.Random(seed)  # noqa: S311
    known = ["".join(draw.choices(ALPHABETS[script], k=draw.randint(2, 7))) for _ in range(words)]
    return [" ".join(known[int(words * draw.random() ** 3)] for _ in range(40)) + "." for _ in range(count)]


def changed(**parts):
    """A tokenizer.json with the bytes and the end of a text, and with these parts replaced."""
    return json.dumps(json.loads(train_bpe([], 257)) | parts).encode()


def _split(pattern):
    return {"type": "Split", "pattern": {"Regex": pattern}, "behavior": "Isolated", "invert": False}


def _growing(steps):
    tenfold = {"type": "Replace", "pattern": {"String": "a"}, "content": "a" * 10}
    return {"type": "Sequence", "normalizers": [tenfold] * steps}


HARMED_TEXT = ("a" * 22 + "b ") * 2000


def harmful():
    """Name -> a file that loads, but fails on `HARMED_TEXT`."""
    return {
        "backtracking": changed(pre_tokenizer=_split("(a+)+$")),
        "endless growth": changed(normalizer=_growing(12)),
        "tenfold growth": changed(normalizer=_growing(1)),
        "panic": changed(pre_tokenizer={"type": "FixedLength", "length": 0}),
    }
