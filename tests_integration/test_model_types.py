"""Every causal language model of transformers that can be made small is computed as the library does, or refused.

They are examined in this process, which saves importing the library once for each.
"""

import json
from functools import cache

import pytest
import torch
from tests.model.families.any_type import check_adapters, check_full_training, save_random, small_config
from transformers import AutoModelForCausalLM
from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES

from fedgpt2.config import Model
from fedgpt2.errors import UsageError
from fedgpt2.model.families import examination, examiner
from fedgpt2.model.pretrained.initial_model import sized

pytestmark = [
    pytest.mark.usefixtures("in_fp32"),
    pytest.mark.filterwarnings("ignore"),  # those of the library's many models
]

TRAINED = """
apertus arcee bamba bart bigbird_pegasus biogpt bitnet blenderbot-small bloom codegen cohere cohere2 ctrl cwm diffllama
doge ernie4_5 exaone4 falcon falcon_h1 falcon_mamba gemma gemma2 gemma3_text gemma3n_text gemma4 gemma4_text
gemma4_unified_text glm glm4 gpt_bigcode gpt_neox gpt_neox_japanese gptj granite granite_swa granitemoehybrid helium
hunyuan_v1_dense hyperclovax internlm3 iquestcoder jais2 lfm2 lfm3 llama mamba marian mbart ministral ministral3 mistral
modernbert-decoder mpt mvp nanochat nemotron olmo olmo2 olmo3 openai-gpt opt pegasus persimmon phi phi3 qwen2 qwen3
qwen3_5 qwen3_5_text recurrent_gemma seed_oss smollm3 stablelm starcoder2 trocr vaultgemma xglm xlstm
""".split()  # noqa: SIM905
OTHERS = sorted(MODEL_FOR_CAUSAL_LM_MAPPING_NAMES.keys() - {*TRAINED, "gpt2", "gpt-sw3"})  # these two are our own
MAX_PARAMETERS = 30_000_000


@pytest.fixture(autouse=True)
def _examined_here(monkeypatch):
    monkeypatch.setattr(examination, "_findings", cache(lambda config: examiner.reply_to(json.loads(config))))


@pytest.mark.parametrize("kind", TRAINED)
def test_it_trains_in_full_and_with_adapters(kind, tmp_path):
    folder = save_random(tmp_path / "model", small_config(kind))
    check_full_training(folder, tmp_path / "full")
    check_adapters(folder, tmp_path)


@pytest.mark.parametrize("kind", OTHERS)
def test_any_other_is_refused_or_right(kind, tmp_path):
    try:
        with torch.device("meta"):
            parameters = AutoModelForCausalLM.from_config(small_config(kind)).num_parameters()
        if parameters > MAX_PARAMETERS:
            pytest.skip("the common sizes do not make it small")
        folder = save_random(tmp_path / "model", small_config(kind))
    except Exception as error:
        pytest.skip(f"transformers does not build it in the common sizes: {type(error).__name__}")
    try:
        sized(Model(init=str(folder)))
    except UsageError as error:
        reason = str(error)
    else:
        check_full_training(folder, tmp_path / "full")
        check_adapters(folder, tmp_path)
        return
    assert "refused" in reason
