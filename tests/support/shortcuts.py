"""Spare the tests work that shows nothing: computing a pure function again, and waiting for the disk.

Hundreds of runs tokenise the same few texts. The product's code still computes each result, but once in a process.
"""

import functools
import os
import sqlite3

from fedgpt2.model.chat import render
from fedgpt2.model.tokenizer import gpt2
from fedgpt2.model.tokenizer.custom import CustomTokenizer
from fedgpt2.run import tokenizer as run_tokenizer

_MAX_CHARACTERS = 200_000  # of a call whose tokens are kept; tests of memory use longer texts


def take_shortcuts():
    """Apply them to this process, and to those that are forked from it."""
    _remember_tokens(gpt2.GPT2Tokenizer, lambda tokenizer: tokenizer.added)
    _remember_tokens(CustomTokenizer, lambda tokenizer: (tokenizer.name, tokenizer._limits))
    vocabulary = functools.cache(gpt2.vocabulary)
    gpt2.vocabulary = lambda: vocabulary().copy()
    train_bpe = functools.lru_cache(maxsize=8)(run_tokenizer.train_bpe)
    run_tokenizer.train_bpe = lambda texts, size: train_bpe(tuple(texts), size)
    _remember_renderings()
    _skip_flushes()


def _remember_tokens(kind, identity):
    """Let tokenisers of the class `kind` share their results if they have the same `identity(tokenizer)`."""
    encode_each = kind.encode_each
    results = {}

    @functools.wraps(encode_each)
    def remembering(tokenizer, texts):
        if sum(map(len, texts)) > _MAX_CHARACTERS:
            return encode_each(tokenizer, texts)
        known = results.setdefault(identity(tokenizer), {})
        if not all(text in known for text in texts):
            known.update(zip(texts, encode_each(tokenizer, texts), strict=True))
        return [known[text].copy() for text in texts]

    kind.encode_each = remembering


def _remember_renderings():
    """Let the workers of chat templates share their replies to the last requests."""
    ask = render.Worker.ask
    slots = functools.lru_cache(maxsize=64)(lambda _request: [])

    @functools.wraps(ask)
    def remembering(worker, request):
        slot = slots(request)
        if not slot:
            slot.append(ask(worker, request))
        return slot[0]

    render.Worker.ask = remembering


def _skip_flushes():
    """Only a power cut could tell the difference: what a killed process has written stays in the system's cache."""

    class Connection(sqlite3.Connection):
        def execute(self, sql, *values):
            return super().execute(sql.replace("synchronous=FULL", "synchronous=OFF"), *values)

    sqlite3.connect = functools.partial(sqlite3.connect, factory=Connection)
    os.fsync = os.fstat  # which also refuses a closed descriptor
