"""Imported by the server process that programs are forked from, so that they inherit what each would compute anew."""

import gc
from itertools import chain

import torch

from fedgpt2.data.embedded_corpus import SampleSource
from fedgpt2.model.device.precision import native_precision, route_fp32
from fedgpt2.model.tokenizer.gpt2 import GPT2_TOKENIZER
from fedgpt2.run.run_info import package_versions
from tests.support.ports import use_own_ports
from tests.support.seeded import seed_generators, seed_secrets
from tests.support.shortcuts import take_shortcuts

torch.set_num_threads(1)  # OpenMP's threads would not survive a fork
untouched = torch.backends.mkldnn.matmul.fp32_precision
route_fp32()
native_precision(torch.device("cpu"))
torch.backends.mkldnn.matmul.fp32_precision = untouched

take_shortcuts()
use_own_ports()
seed_secrets()
seed_generators()
for document in chain.from_iterable(SampleSource.load().texts.values()):
    GPT2_TOKENIZER.encode_each([document])
package_versions()
gc.freeze()  # or a child's first collection would visit, and so copy, all that it has inherited
