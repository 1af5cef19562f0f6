"""How long is a run, and how large are its transfers?"""

from collections.abc import Callable
from dataclasses import replace
from functools import cache

from fedgpt2.config import ValidatorConfig
from fedgpt2.data.dataset import DataSet
from fedgpt2.training import codec
from fedgpt2.training.codec.interface import Role
from fedgpt2.training.codec.masked import MASKED
from fedgpt2.types import ModelShape
from fedgpt2.validator.plan.forecast import Run
from fedgpt2.validator.plan.schedule import round_tokens
from fedgpt2.validator.plan.workload import Workload

_TOKENS_PER_PARAMETER = 20  # of pretraining (Hoffmann et al., 2022, https://arxiv.org/abs/2203.15556)
_EPOCHS = 10  # of fine-tuning, until early stopping ends it


def run_of(
    config: ValidatorConfig, pause: float, text_tokens: Callable[[], int] | None = None, trained: int = 0
) -> Run:
    """Return the sizes of a run that forecasts need.

    A run without a length is taken to last at least as long again as it has so far, and as long as such runs usually
    do: ten epochs of fine-tuning, or 20 tokens a parameter of pretraining.
    `config`: the resolved settings.
    `pause`: the validator's seconds between two rounds.
    `text_tokens`: returns the tokens of one pass over the data, if the run fine-tunes.
    `trained`: the tokens so far.
    """
    shape = config.model.shape
    codecs = config.codec
    parameters = shape.spec().parameters
    usual = _EPOCHS * text_tokens() if text_tokens and not config.tokens else _TOKENS_PER_PARAMETER * parameters
    tokens = config.tokens or max(usual, 2 * trained)
    sent: tuple[str, Role] = (codecs.update, "update") if codecs.sends_updates else (codecs.state, "state")
    return Run(
        parameters=parameters,
        tokens=tokens,
        batch=round_tokens(config, tokens // 2),
        pause=pause,
        weights_bytes=body_bytes(shape, *sent),
        gradient_bytes=body_bytes(shape, codecs.gradient if config.terms.most_hostile is None else MASKED, "gradient"),
        seq_len=config.data.seq_len or shape.window,
        is_pretrained=bool(config.model.init),
        has_adapters=bool(shape.lora),
    )


@cache
def body_bytes(shape: ModelShape, name: str, role: Role = "gradient") -> int:
    """Return the most bytes of a model's weights, update or gradient in the codec `name`."""
    return codec.get(name, role).longest_body(shape.schema())


def run_for(config: ValidatorConfig, workload: Workload, corpus: DataSet) -> Run:
    """Return what forecasts need of a run on `corpus`: its parameters, tokens, batch size, and bytes."""
    epoch = corpus.training_tokens if config.model.init else None
    run = replace(run_of(config, workload.pause, epoch, workload.tokens), seq_len=corpus.manifest.seq_len)
    # A run without a length may be stopped at any time, long before its batch has grown enough to hide transfers.
    return run if config.tokens else replace(run, batch=round_tokens(config, workload.tokens))
