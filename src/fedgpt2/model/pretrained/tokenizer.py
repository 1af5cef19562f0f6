"""Read and write the tokeniser of a model's folder.

GPT-2's own is recognised, also with added tokens, so that every miner can take part in a run with it.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

from fedgpt2.errors import TokenizerError, UsageError
from fedgpt2.model.pretrained.tokenizer_files import FOREIGN, Roles, TokenizerFiles, read_files
from fedgpt2.model.tokenizer import gpt2
from fedgpt2.model.tokenizer.custom import CustomTokenizer
from fedgpt2.model.tokenizer.gpt2 import END_TOKEN, GPT2_TOKENIZER, MOST_WITH_ADDED, GPT2Tokenizer
from fedgpt2.model.tokenizer.interface import END_OF_TEXT, Tokenizer
from fedgpt2.model.tokenizer.post_processor import beginning_with
from fedgpt2.types import AddedToken

_USUAL_ROLES = dict.fromkeys(("bos_token", "eos_token", "unk_token"), END_OF_TEXT)
_OTHER_ENDS = ("</s>", "[SEP]")  # of SentencePiece and WordPiece
_SPECIAL_TOKENS = 32  # that a vocab.json may have without any file naming them, beside a tenth of its tokens


def read_tokenizer(folder: Path, end_id: object = None) -> tuple[Tokenizer, Roles]:
    """Return the tokeniser in a folder, or GPT-2's if it has none, and the roles that differ from GPT-2's.

    `end_id`: `eos_token_id` of the model's config.json. Raises UsageError. Blocking.
    """
    files = read_files(folder)
    if files.vocabulary is None and (foreign := [name for name in FOREIGN if (folder / name).is_file()]):
        raise UsageError(
            f"{folder / foreign[0]}: cannot be read as it is; add a tokenizer.json with "
            "AutoTokenizer.from_pretrained(FOLDER).save_pretrained(FOLDER) of transformers"
        )
    known = gpt2.vocabulary()
    added = files.added(known)
    if _is_gpt2(files, known, added):
        beside = (token for token in added if token.id != END_TOKEN.id)
        return GPT2Tokenizer(beside), tuple(sorted(files.roles.items() - _USUAL_ROLES.items()))
    try:
        return _custom(files, end_id), tuple(sorted(files.roles.items()))
    except TokenizerError as error:
        raise UsageError(f"{folder}: {error}; save the tokeniser again, or name another model") from error


def _is_gpt2(files: TokenizerFiles, known: Mapping[str, int], added: Sequence[AddedToken]) -> bool:
    """Whether the files state nothing but GPT-2's tokens, merges and rules, and tokens that can be added to them."""
    splitting = (files.document or {}).get("pre_tokenizer") or {}
    adds_space = splitting.get("add_prefix_space") if files.add_prefix_space is None else files.add_prefix_space
    if (files.adds_bos or adds_space) and files.vocabulary is not None:
        return False
    for token in added:
        right = known.get(token.content, max(token.id, GPT2_TOKENIZER.size))
        if not token.content or token.id != right or token.id >= MOST_WITH_ADDED:
            return False
    further = {token.content: token.id for token in added}  # a vocabulary may list these, too
    if files.vocabulary is not None and further | files.vocabulary != {**known, **further}:
        return False
    return files.merges in (None, gpt2.merges()) and (files.document is None or _splits_as_gpt2(files.document))


def _splits_as_gpt2(document: Mapping[str, Any]) -> bool:
    splitting, normalizer = document.get("pre_tokenizer") or {}, document.get("normalizer") or {"normalizers": []}
    unchanged = normalizer.get("normalizers") == []
    return unchanged and splitting.get("type") == "ByteLevel" and bool(splitting.get("use_regex", True))


def _custom(files: TokenizerFiles, end_id: object) -> CustomTokenizer:
    """Join the files to one tokenizer.json, and load it. Raises TokenizerError."""
    if files.vocabulary is None or files.merges is None:
        missing = "vocab.json" if files.vocabulary is None else "merges.txt"
        raise TokenizerError(f"the tokeniser is not GPT-2's, and both tokenizer.json and {missing} are missing")
    if files.document is None:
        _check_merges(len(files.vocabulary) - len(files.numbered), len(files.merges))
    end = _end_of_text(files, files.vocabulary, end_id)
    added = files.added(files.vocabulary, also_special=[end])
    document = files.document or _tokenizer_json(files.vocabulary, files.merges, ())
    document = document | {"added_tokens": [asdict(token) for token in added], "padding": None, "truncation": None}
    if files.adds_bos and files.document is None:
        begin = files.roles.get("bos_token") or end
        document["post_processor"] = beginning_with(begin, next(each.id for each in added if each.content == begin))
    splitting = document.get("pre_tokenizer") or {}
    if files.add_prefix_space is not None and splitting.get("type") == "ByteLevel":
        document["pre_tokenizer"] = splitting | {"add_prefix_space": files.add_prefix_space}
    text = json.dumps(document, ensure_ascii=False, separators=(",", ":"))
    tokenizer = CustomTokenizer(text.encode(errors="surrogatepass"), end)  # the library refuses such characters
    for token in added:  # the library numbers them anew
        if (found := tokenizer.added_ids.get(token.content)) != token.id:
            raise TokenizerError(f"the tokeniser's files state {token.content[:40]!r} as {token.id}, but it is {found}")
    return tokenizer


def _check_merges(tokens: int, merges: int) -> None:
    """Raise TokenizerError if merges.txt was cut short, which nothing in that format would show."""
    unmerged = tokens - merges - 256  # all but the bytes and some special tokens are results of merges
    if unmerged > _SPECIAL_TOKENS + tokens // 10:
        raise TokenizerError(f"merges.txt is incomplete: it has {merges:,} merges for {tokens:,} tokens")


def _end_of_text(files: TokenizerFiles, vocabulary: Mapping[str, int], end_id: object) -> str:
    """Return the token that separates documents. Many a config.json has kept GPT-2's id, which is no special token."""
    special = {token.content: token.id for token in files.numbered if token.special}
    stated = [] if END_OF_TEXT in special else [name for name, id_ in special.items() if id_ == end_id]
    likely = (*stated, END_OF_TEXT, files.roles.get("sep_token"), *_OTHER_ENDS)
    present = (name for name in likely if name and (name in special or name in vocabulary))
    return files.roles.get("eos_token") or next(present, END_OF_TEXT)


def added_ids(tokenizer: Tokenizer) -> Mapping[str, int]:
    """Return the id of each added token, among which are all special ones."""
    if isinstance(tokenizer, CustomTokenizer):
        return tokenizer.added_ids
    return {token.content: token.id for token in (END_TOKEN, *tokenizer.added)}


def role_ids(tokenizer: Tokenizer, roles: Roles) -> dict[str, int]:
    """Return role -> id of its token."""
    ids = added_ids(tokenizer)
    return {role: ids[content] for role, content in roles if content in ids}


def stated_roles(tokenizer: Tokenizer, roles: Roles) -> dict[str, str]:
    """Return role -> token as an export states them: `roles`, and always a `bos_token` and an `eos_token`."""
    begin = tokenizer.end_of_text if tokenizer.begin is None else tokenizer.begin
    usual = {"bos_token": begin, "eos_token": tokenizer.end_of_text}
    return {role: tokenizer.decode([token]).decode(errors="replace") for role, token in usual.items()} | dict(roles)


def tokenizer_files(
    context: int = 1024,
    tokenizer: Tokenizer = GPT2_TOKENIZER,
    roles: Roles = (),
    settings: Iterable[tuple[str, object]] = (),
) -> dict[str, str]:
    """Return the files (name -> content) from which transformers builds the tokeniser.

    `context` is in tokens. `settings` are further entries of tokenizer_config.json.
    """
    config = dict(settings, model_max_length=context)
    if isinstance(tokenizer, CustomTokenizer):
        return _custom_files(config, tokenizer, roles)
    return _gpt2_files(config, tokenizer.added, roles)


def _custom_files(settings: Mapping[str, object], tokenizer: CustomTokenizer, roles: Roles) -> dict[str, str]:
    special = stated_roles(tokenizer, roles)
    added = json.loads(tokenizer.file).get("added_tokens", [])
    config = {
        **settings,
        **special,
        # transformers finds these two in tokenizer.json; llama.cpp needs them here if there is a tokenizer.model
        "add_bos_token": tokenizer.begin is not None,
        "added_tokens_decoder": {token.pop("id"): token for token in added},
        "model_input_names": ["input_ids", "attention_mask"],
        "tokenizer_class": "PreTrainedTokenizerFast",  # GPT2Tokenizer would replace the rules of tokenizer.json
    }
    return {
        "tokenizer.json": tokenizer.file.decode(),
        "tokenizer_config.json": json.dumps(config, ensure_ascii=False),
        "special_tokens_map.json": json.dumps(special, ensure_ascii=False),
    }


def _gpt2_files(settings: Mapping[str, object], added: Sequence[AddedToken], roles: Roles) -> dict[str, str]:
    vocab, merges, tokens = gpt2.vocabulary(), gpt2.merges(), sorted((END_TOKEN, *added), key=lambda token: token.id)
    named = _USUAL_ROLES | dict(roles)
    others = [token.content for token in added if token.special and token.content not in named.values()]
    special = {**named, **({"additional_special_tokens": others} if others else {})}
    config = {
        **settings,
        **special,
        "add_prefix_space": False,
        "added_tokens_decoder": {t.id: {name: v for name, v in asdict(t).items() if name != "id"} for t in tokens},
        "tokenizer_class": "GPT2Tokenizer",
    }
    values = {
        "vocab.json": vocab,
        "added_tokens.json": {token.content: token.id for token in added if token.id > END_TOKEN.id},
        "tokenizer_config.json": config,
        "special_tokens_map.json": special,
        "tokenizer.json": _tokenizer_json(vocab, merges, tokens),
    }
    files = {name: json.dumps(value, ensure_ascii=False) for name, value in values.items()}
    return files | {"merges.txt": "\n".join(["#version: 0.2", *merges, ""])}


def _tokenizer_json(vocab: Mapping[str, int], merges: Sequence[str], tokens: Iterable[AddedToken]) -> dict[str, Any]:
    """Return the tokenizer.json of a byte-level BPE that splits words as GPT-2 does."""
    byte_level = {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": True, "use_regex": True}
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
        "merges": merges,
    }
    return {
        "version": "1.0",
        "truncation": None,
        "padding": None,
        "added_tokens": [asdict(token) for token in tokens],
        "normalizer": None,
        "pre_tokenizer": byte_level,
        "post_processor": {**byte_level, "trim_offsets": False},
        "decoder": byte_level,
        "model": model,
    }
