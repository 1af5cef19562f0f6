"""Imported by the server process that programs are forked from, so that they find tokeniser and sample text loaded."""

import gc

from fedgpt2.data.sample import SampleSource
from fedgpt2.ledger.run_info import package_versions
from fedgpt2.model.tokenizer import gpt2 as tokenizer

tokenizer.load()
SampleSource.load()
package_versions()
gc.freeze()  # or a child's first collection would visit, and so copy, all that it has inherited
