"""The process that examines a model. It reads a config.json, and prints its `Findings` or why the model is refused."""

import resource
import signal
import sys
from collections.abc import Mapping
from contextlib import redirect_stdout
from typing import Any

import msgspec
import transformers
from huggingface_hub.errors import StrictDataclassError

from fedgpt2.errors import UsageError
from fedgpt2.model.families.building import (
    blocks_of,
    causal_class,
    config_of,
    is_text_model,
    without_weights,
)
from fedgpt2.model.families.description import Description, harmless
from fedgpt2.model.families.examination import Findings
from fedgpt2.model.families.probing import probe
from fedgpt2.model.families.tensor_listing import (
    check_structure,
    entries_of,
    growing_with_vocabulary,
    head_bias_of,
    published_names,
)
from fedgpt2.registry import plugin_errors
from fedgpt2.types import MOST_WIDTH

_SECONDS = 120.0  # of CPU time
_MEMORY = 4 << 30  # bytes beside those of the libraries
_CONTEXTS = ("max_position_embeddings", "max_seq_len", "max_target_positions")  # a model with none has no limit


def reply_to(stated: Mapping[str, Any]) -> Findings | str:
    """Return the findings about the model of a config.json, or why it cannot be trained."""
    try:
        with plugin_errors(UsageError):  # any of the library's models may fail in any way
            return _findings_of(stated)
    except UsageError as error:
        if isinstance(error.__cause__, UsageError):
            return str(error.__cause__)
        if isinstance(error.__cause__, MemoryError):
            return "building it takes more memory than any published model needs"
        return f"transformers cannot build or run it ({_cause(error, stated)[:180]})"


def _cause(error: UsageError, stated: Mapping[str, Any]) -> str:
    """Return what the library has failed at, with the entry of config.json if that is known."""
    raised = error.__cause__
    if isinstance(raised, StrictDataclassError):  # its first line lacks the reason
        return " ".join(str(raised.__cause__ or raised).split())
    if isinstance(raised, KeyError):
        unknown = [name for name, value in stated.items() if isinstance(value, str) and raised.args == (value,)]
        if unknown:
            return f"it knows no {unknown[0]} {raised}"
    return str(error)


def _findings_of(stated: Mapping[str, Any]) -> Findings:
    """Build and probe the text model of a config.json. Raises UsageError, or any error of transformers."""
    text, wrapped = _text_model(stated)
    model = without_weights(text, "eager")
    check_structure(model)
    config = model.config
    limits = [limit for name in _CONTEXTS if (limit := getattr(config, name, None)) and limit > 0]
    context = min([MOST_WIDTH, *limits[:1]])
    traits, use = probe(text, context)
    is_plain = traits.logit_scale == 1.0 and traits.logit_cap is None
    if not (is_plain or causal_class(stated["model_type"])):
        raise UsageError("its text model changes its logits, which the whole model with its own head may not do")

    tokens, width = model.get_input_embeddings().weight.shape
    layers = len(blocks_of(model)[1])
    heads = getattr(config, "num_attention_heads", 1)
    description = Description(
        config=text,
        model_class=type(model).__name__,
        version=transformers.__version__,
        tensors=entries_of(model, use.matrices),
        attention_width=layers * width,
        activation_bytes=use.activation_bytes,
        head_bias=head_bias_of(model),
        published=published_names(model),
        wrapped=wrapped,
        growing=growing_with_vocabulary(model),
    )
    return Findings((layers, 1 if width % heads else heads, width, context, tokens), description, traits)


def _text_model(stated: Mapping[str, Any]) -> tuple[dict[str, Any], bool]:
    """Return the configuration of the model that reads text, and `Description.wrapped`."""
    if (kind := stated.get("model_type")) not in transformers.CONFIG_MAPPING:
        raise UsageError(f"it has no model of the type {kind!r:.40}")
    whole = config_of(stated)
    text = whole.get_text_config()
    if not is_text_model(text.model_type):
        raise UsageError(f"transformers cannot build its text model, a {text.model_type}, as a language model")
    if text is whole:
        return dict(stated), False
    own = harmless(msgspec.json.decode(text.to_json_string()))
    text_class = causal_class(text.model_type)
    wrapped = text_class is None or text_class != causal_class(whole.model_type)
    if wrapped and ("tie_word_embeddings" in stated or text_class is None):  # the head belongs to the wrapper
        own["tie_word_embeddings"] = getattr(whole, "tie_word_embeddings", False)
    return own, wrapped


def _limit() -> None:
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    signal.setitimer(signal.ITIMER_PROF, _SECONDS)
    if sys.platform == "linux":  # macOS does not apply this limit
        with open("/proc/self/statm", encoding="ascii") as counts:
            memory = int(counts.read().split()[0]) * resource.getpagesize() + _MEMORY
        hard = resource.getrlimit(resource.RLIMIT_AS)[1]
        resource.setrlimit(resource.RLIMIT_AS, (memory if hard == resource.RLIM_INFINITY else min(memory, hard), hard))


def main() -> None:
    """Examine the model whose configuration is on the standard input."""
    stated = msgspec.json.decode(sys.stdin.buffer.read())
    _limit()
    with redirect_stdout(sys.stderr):
        reply = reply_to(stated)
    sys.stdout.buffer.write(msgspec.json.encode(reply))


if __name__ == "__main__":
    main()
