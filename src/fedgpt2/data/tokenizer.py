"""GPT-2's tokeniser, a byte-level BPE (byte-pair encoding), built from the included `vocab.bpe` (licence in NOTICE.md).

The file lists 50,000 merges in order. A merge joins two tokens to a new one. The vocabulary has first the 256 bytes,
then the results of the merges, then `<|endoftext|>` (A. Radford et al., "Language Models are Unsupervised Multitask
Learners", 2019; github.com/openai/gpt-2).
"""

import gzip
import hashlib
import json
import zlib
from functools import cache
from importlib.resources import files

import tiktoken

from fedgpt2.errors import CorpusError

__all__ = ["EOT", "VOCAB_SHA256", "VOCAB_SIZE", "load", "merges", "tokenizer_files", "vocabulary"]

VOCAB_SHA256 = "1ce1664773c50f3e0cc8842619a93edc4624525b728b188a9e0be33b7726adc5"
VOCAB_SIZE = 50257
EOT = 50256
_END_OF_TEXT = "<|endoftext|>"
_PATTERN = r"""'(?:[sdmt]|ll|ve|re)| ?\p{L}++| ?\p{N}++| ?[^\s\p{L}\p{N}]++|\s++$|\s+(?!\S)|\s"""
_PRINTABLE = (*range(33, 127), *range(161, 173), *range(174, 256))


@cache
def load() -> tiktoken.Encoding:
    """Return the tokeniser; the first call takes about 0.2 s. Raises CorpusError if `vocab.bpe` is damaged."""
    to_bytes = {ord(symbol): byte for byte, symbol in _byte_symbols().items()}
    ranks = {token.translate(to_bytes).encode("latin-1"): rank for token, rank in vocabulary().items() if rank != EOT}
    return tiktoken.Encoding(
        "gpt2",
        pat_str=_PATTERN,
        mergeable_ranks=ranks,
        special_tokens={_END_OF_TEXT: EOT},
        explicit_n_vocab=VOCAB_SIZE,
    )


def merges() -> list[str]:
    """Return the 50,000 merges in order, each as "TOKEN TOKEN". Raises CorpusError if `vocab.bpe` is damaged."""
    return _vocab_bpe().decode("utf-8").split("\n")[1:-1]  # without the version in the first line


def vocabulary() -> dict[str, int]:
    """Return the id of each token, in order of id: the content of OpenAI's encoder.json."""
    pairs = (merge.replace(" ", "") for merge in merges())
    return {token: rank for rank, token in enumerate([*_byte_symbols().values(), *pairs, _END_OF_TEXT])}


def tokenizer_files(model_max_length: int = 1024) -> dict[str, str]:
    """Return the files (name -> content) from which transformers' AutoTokenizer builds this tokeniser.

    `model_max_length`: context length of the exported model, in tokens.
    """
    vocab = vocabulary()
    config = {
        "add_prefix_space": False,
        "bos_token": _END_OF_TEXT,
        "eos_token": _END_OF_TEXT,
        "unk_token": _END_OF_TEXT,
        "model_max_length": model_max_length,
        "tokenizer_class": "GPT2Tokenizer",
    }
    special = {name: _END_OF_TEXT for name in ("bos_token", "eos_token", "unk_token")}
    return {
        "vocab.json": _json(vocab),
        "merges.txt": _vocab_bpe().decode("utf-8"),
        "tokenizer_config.json": _json(config),
        "special_tokens_map.json": _json(special),
        "tokenizer.json": _json(_fast_tokenizer(vocab)),
    }


def _vocab_bpe() -> bytes:
    asset = files("fedgpt2.data") / "assets" / "vocab.bpe.gz"
    try:
        raw = gzip.decompress(asset.read_bytes())
    except (OSError, EOFError, zlib.error) as error:
        raise CorpusError(f"{asset}: cannot be read ({error}); install fedgpt2 again") from error
    if hashlib.sha256(raw).hexdigest() != VOCAB_SHA256:
        raise CorpusError(f"{asset}: is damaged; install fedgpt2 again")
    return raw


def _byte_symbols() -> dict[int, str]:
    """Map each byte to its character in `vocab.bpe`: itself if printable, else the next unused one from U+0100."""
    others = sorted(set(range(256)) - set(_PRINTABLE))
    return {byte: chr(byte) for byte in _PRINTABLE} | {byte: chr(256 + i) for i, byte in enumerate(others)}


def _json(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)


def _fast_tokenizer(vocab: dict[str, int]) -> dict[str, object]:
    """Content of tokenizer.json, the format of the `tokenizers` library."""
    byte_level = {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": True, "use_regex": True}
    end = {"id": EOT, "content": _END_OF_TEXT, "single_word": False, "lstrip": False, "rstrip": False}
    model = {
        "type": "BPE",
        "dropout": None,
        "unk_token": None,
        "continuing_subword_prefix": "",
        "end_of_word_suffix": "",
        "fuse_unk": False,
        "byte_fallback": False,
        "ignore_merges": False,
        "vocab": vocab,
        "merges": merges(),
    }
    return {
        "version": "1.0",
        "truncation": None,
        "padding": None,
        "added_tokens": [{**end, "normalized": False, "special": True}],
        "normalizer": None,
        "pre_tokenizer": byte_level,
        "post_processor": {**byte_level, "trim_offsets": False},
        "decoder": byte_level,
        "model": model,
    }
