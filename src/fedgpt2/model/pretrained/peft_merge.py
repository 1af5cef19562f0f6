"""Let peft merge an adapter that is not plain LoRA, such as DoRA or IA3, into a copy of its base. Blocking."""

import logging
import shutil
import warnings
from pathlib import Path
from typing import Any

import torch

from fedgpt2.errors import SetupError, UsageError, printable
from fedgpt2.model.device.host_limits import physical_memory
from fedgpt2.model.families.optional_libraries import import_library, is_installed
from fedgpt2.model.lora.spec import INSTALL
from fedgpt2.model.pretrained.adapter_config import (
    ADAPTER_WEIGHTS,
    MERGE,
)
from fedgpt2.model.pretrained.adapter_weights import (
    is_unused,
)
from fedgpt2.model.pretrained.bases.safekeeping import new_folder
from fedgpt2.model.stored_tensors import TEXT_MODEL, open_tensors
from fedgpt2.types import ModelShape

_LOGGER = logging.getLogger(__name__)
# peft and transformers have no errors of their own for an adapter that they cannot apply.
_FAILURES = (AttributeError, ImportError, LookupError, OSError, RuntimeError, TypeError, ValueError)
_EMBEDDINGS = ("embed_tokens.", "wte.", "lm_head.")  # peft saves them whole after new tokens
_TOLERANCE = 1e-3  # of the logits after merging, relative to their norm


def merge_by_peft(base: Path, shape: ModelShape, adapter: Path, out: Path) -> None:
    """Write the model in `base`, whose text model has `shape`, to the new folder `out`, with `adapter` merged into it.

    Raises UsageError if the result would not compute what the adapter does, and SetupError without peft or memory.
    """
    if not (is_installed("peft") and is_installed("transformers")):
        raise SetupError(f"{adapter} is not plain LoRA, and merging it needs peft and transformers: {INSTALL}")
    if 4 * shape.spec().parameters > physical_memory():
        raise SetupError(f"{adapter} is not plain LoRA, and this machine lacks the memory to merge it; {MERGE}")
    import_library()
    _LOGGER.warning("%s is not plain LoRA, so it is merged into a copy of its base, in %s", adapter, out)
    try:
        with torch.random.fork_rng(devices=[]), torch.no_grad(), warnings.catch_warnings():
            warnings.simplefilter("ignore")  # they advise on training, and the result is checked
            model = _merged(_adapted(base, adapter))
    except _FAILURES as error:
        cause = printable(str(error).strip().partition("\n")[0][:200])
        raise UsageError(f"{adapter} cannot be merged into its base: {cause}; name a whole model instead") from error

    with new_folder(out) as draft:
        model.save_pretrained(draft)
        for file in base.iterdir():
            is_setting = file.suffix in (".json", ".txt", ".jinja", ".model") and ".index." not in file.name
            if is_setting and file.name != "config.json":
                shutil.copyfile(file, draft / file.name)
        (draft / "run.json").write_text("{}")  # marks it as ours, so that a run keeps it


def _adapted(base: Path, adapter: Path) -> Any:  # noqa: ANN401  (a class of peft)
    """Put the adapter on the class of transformers on which it was trained. Raises ValueError unless all of it fits."""
    import peft
    import transformers

    config = peft.PeftConfig.from_pretrained(str(adapter))
    if config.is_prompt_learning or config.is_adaption_prompt:
        raise ValueError("it has learnt a prompt, and no weights")
    with open_tensors(adapter / ADAPTER_WEIGHTS) as opened:
        sizes = {key: opened.get_slice(key).get_shape() for key in opened.offset_keys() if not is_unused(key)}
    auto: Any = transformers.AutoModelForCausalLM
    if any(map(TEXT_MODEL.search, sizes)):
        auto = transformers.AutoModelForMultimodalLM
    model = auto.from_pretrained(base, dtype=torch.float32, use_safetensors=True, trust_remote_code=False)

    whole = {key for key in sizes if any(name in key for name in _EMBEDDINGS) and "lora_" not in key}
    rows = [sizes[key][0] for key in whole if key.endswith(".weight")]
    if rows:
        model.resize_token_embeddings(max(rows), mean_resizing=False)
    adapted = peft.PeftModel.from_pretrained(model, str(adapter), config=config, torch_device="cpu")
    # peft only warns of tensors for which the model has no place.
    applied = peft.get_peft_model_state_dict(adapted, save_embedding_layers=bool(rows))
    if left := sizes.keys() - applied.keys():
        raise ValueError(f"{min(left)} fits no layer")
    return adapted.eval()


def _merged(adapted: Any) -> Any:  # noqa: ANN401  (a class of transformers)
    """Return the model with its adapter merged. Raises ValueError if that changes its output."""
    tokens = torch.arange(8)[None]
    before = adapted(input_ids=tokens, use_cache=False).logits
    model = adapted.merge_and_unload(safe_merge=True)
    after = model(input_ids=tokens, use_cache=False).logits
    if not (after - before).norm() <= _TOLERANCE * before.norm():
        raise ValueError("the merged model computes something else")
    # The adapter may have had a head of its own, which loading would otherwise replace by the embedding.
    is_tied = model.get_output_embeddings().weight is model.get_input_embeddings().weight
    for config in (model.config, model.config.get_text_config()):
        config.tie_word_embeddings = is_tied
    return model
