"""Imported by the server process that programs are forked from, so that they inherit what each would compute anew."""

import gc

import torch

from fedgpt2.ledger.run_info import package_versions
from fedgpt2.model.hardware import native_precision, route_fp32
from fedgpt2.model.tokenizer.gpt2 import GPT2_TOKENIZER
from tests.sample_text import documents, remember_tokens
from tests.seeded import seed_secrets

torch.set_num_threads(1)  # OpenMP's threads would not survive a fork
untouched = torch.backends.mkldnn.matmul.fp32_precision
route_fp32()
native_precision(torch.device("cpu"))
torch.backends.mkldnn.matmul.fp32_precision = untouched

remember_tokens()
seed_secrets()
GPT2_TOKENIZER.encode_each(list(documents()))
package_versions()
gc.freeze()  # or a child's first collection would visit, and so copy, all that it has inherited
