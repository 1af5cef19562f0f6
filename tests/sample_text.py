"""Every run on the embedded text tokenises all of it for its unigram model. A process of the tests does so once."""

import functools

from fedgpt2.data.sample import SampleSource
from fedgpt2.model.tokenizer.gpt2 import GPT2_TOKENIZER, GPT2Tokenizer

_encode_each = GPT2Tokenizer.encode_each


@functools.cache
def documents():
    """Return the documents of the embedded text."""
    return frozenset(text for texts in SampleSource.load().texts.values() for text in texts)


@functools.cache
def _tokens(document):
    return _encode_each(GPT2_TOKENIZER, [document])[0]


def remember_tokens():
    """Let GPT-2's tokeniser keep its results for the embedded text."""
    known = documents()

    def encode_each(self, texts):
        if self.added or not known.issuperset(texts):
            return _encode_each(self, texts)
        return [_tokens(text).copy() for text in texts]

    GPT2Tokenizer.encode_each = encode_each
