"""Build the language model of a configuration, also where transformers has it only within a model for images."""

from functools import cache
from typing import Any

import torch
from torch import Tensor, nn
from transformers import MODEL_MAPPING, AutoModelForCausalLM, GenerationMixin, PreTrainedConfig
from transformers.modeling_outputs import CausalLMOutput
from transformers.models.auto.modeling_auto import (
    MODEL_FOR_CAUSAL_LM_MAPPING_NAMES,
    MODEL_FOR_MULTIMODAL_LM_MAPPING_NAMES,
    MODEL_MAPPING_NAMES,
)

__all__ = ["causal_class", "is_text_model", "language_model"]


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
