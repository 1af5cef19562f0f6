"""Imported by the server process that programs are forked from, so that they find tokeniser and sample text loaded."""

from fedgpt2.data import tokenizer
from fedgpt2.data.sample import SampleSource

tokenizer.load()
SampleSource.load()
