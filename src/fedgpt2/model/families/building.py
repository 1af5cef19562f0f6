"""Build a model of transformers from its configuration, without weights.

That includes a language model which transformers has only within a model for images.
"""

import json
from collections.abc import Mapping
from functools import cache
from typing import Any, TypeAlias

import torch
from torch import Tensor, nn
from transformers import MODEL_MAPPING, AutoModelForCausalLM, GenerationMixin, PreTrainedConfig
from transformers.modeling_outputs import CausalLMOutput
from transformers.models.auto.modeling_auto import (
    MODEL_FOR_CAUSAL_LM_MAPPING_NAMES,
    MODEL_FOR_MULTIMODAL_LM_MAPPING_NAMES,
    MODEL_MAPPING_NAMES,
)

from fedgpt2.model.families.fused_attention import register_attention

LibraryModel: TypeAlias = Any  # a class of transformers


def config_of(stated: Mapping[str, Any]) -> Any:  # noqa: ANN401  (a class of transformers)
    """Return the library's object for the content of a config.json, where infinity is {"__float__": "Infinity"}."""
    from transformers import AutoConfig

    def decoded(entry: dict[str, Any]) -> object:
        return float(entry["__float__"]) if entry.keys() == {"__float__"} else entry

    # Of two names for one setting the later counts, so all processes must read them in the same order.
    return AutoConfig.for_model(**json.loads(json.dumps(stated, sort_keys=True), object_hook=decoded))


def without_weights(stated: Mapping[str, Any], attention: str) -> LibraryModel:
    """Build the model of a config.json on the meta device, without dropout. `attention`: the name of its kernel."""

    register_attention()
    with torch.device("meta"):
        model = language_model(config_of(stated), attn_implementation=attention)
    return model.eval()


def constants_of(model: LibraryModel) -> dict[str, Tensor]:
    """Return the buffers that follow from the configuration, such as rotary frequencies; no checkpoint has them."""
    stored = model.state_dict().keys()
    return {name: each for name, each in model.named_buffers(remove_duplicate=False) if name not in stored}


def fill_constants(model: LibraryModel) -> None:
    """Compute the `constants_of` a model on the CPU, as `from_pretrained` does. One that it forgets is not finite."""
    for name, constant in constants_of(model).items():
        owner, _, leaf = name.rpartition(".")
        unset = torch.full_like(constant, torch.nan if constant.is_floating_point() else 0, device="cpu")
        setattr(model.get_submodule(owner), leaf, unset)
    model.initialize_weights()  # the parameters have no values


def blocks_of(model: LibraryModel) -> tuple[str, nn.ModuleList]:
    """Return the path and the content of the list of modules that has the most parameters. Raises ValueError."""
    lists = [(name, each) for name, each in model.named_modules() if isinstance(each, nn.ModuleList)]
    return max(lists, key=lambda pair: sum(each.numel() for each in pair[1].parameters()))


def causal_class(model_type: str) -> str | None:
    """Return the name of the class that `AutoModelForCausalLM` builds for a type; None if it refuses the type."""
    return dict(MODEL_FOR_CAUSAL_LM_MAPPING_NAMES).get(model_type)


def is_text_model(model_type: str) -> bool:
    """Whether `language_model` can build a type."""
    whole = model_type.removesuffix("_text")
    is_part = whole != model_type and whole in MODEL_FOR_MULTIMODAL_LM_MAPPING_NAMES
    return bool(causal_class(model_type)) or (is_part and model_type in MODEL_MAPPING_NAMES)


def language_model(config: PreTrainedConfig, **options: object) -> Any:  # noqa: ANN401  (a class of transformers)
    """Build a model with an output head, in fp32. `options`: those of `AutoModelForCausalLM.from_config`."""
    if causal_class(config.model_type):
        return AutoModelForCausalLM.from_config(config, dtype=torch.float32, **options)
    return _with_head(MODEL_MAPPING[type(config)])._from_config(config, dtype=torch.float32, **options)


@cache
def _with_head(decoder: Any) -> Any:  # noqa: ANN401
    """Derive a class that adds to a `decoder` the linear head which the whole model has."""

    class WithHead(decoder.__base__, GenerationMixin):  # type: ignore[misc]
        __module__ = decoder.__module__  # transformers reads that file to see which kernels the model takes
        _tied_weights_keys = {"lm_head.weight": "model.embed_tokens.weight"}  # noqa: RUF012

        def __init__(self, config: PreTrainedConfig) -> None:
            super().__init__(config)
            self.model = decoder(config)
            self.lm_head = nn.Linear(config.hidden_size, config.vocab_size, bias=False)
            self.post_init()

        def forward(self, input_ids: Tensor, **inputs: object) -> CausalLMOutput:
            return CausalLMOutput(logits=self.lm_head(self.model(input_ids, **inputs).last_hidden_state))

    WithHead.__name__ = decoder.__name__
    return WithHead
