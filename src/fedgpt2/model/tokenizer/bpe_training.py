"""Train a tokeniser of GPT-2's kind: a byte-level BPE (R. Sennrich et al., ACL 2016; A. Radford et al., 2019)."""

from collections.abc import Iterable

from fedgpt2.model.tokenizer.interface import END_OF_TEXT


def train_bpe(texts: Iterable[str], size: int) -> bytes:
    """Return a tokenizer.json with `END_OF_TEXT`, the 256 bytes, and the most frequent merges in `texts`.

    It has `size` tokens, or fewer if every word of the texts has become one token. The same texts give the same file.
    """
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers  # most runs never need the library

    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=size,
        special_tokens=[END_OF_TEXT],
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        show_progress=False,
    )
    tokenizer.train_from_iterator(texts, trainer)
    file: str = tokenizer.to_str()
    return file.encode()
