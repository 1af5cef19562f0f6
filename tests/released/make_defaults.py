"""Print defaults-COMMIT.json: `PYTHONPATH=CHECKOUT/src python -m tests.released.make_defaults`."""

import json

from fedgpt2.config import ValidatorConfig
from fedgpt2.config.defaults import DEFAULTS, peak_rate, resolve
from fedgpt2.config.flags import flags_of, replace_values, values_of
from fedgpt2.config.table import is_open

FLAGS = {flag.key: flag for flag in flags_of(ValidatorConfig())}
MODELS = (
    "model.preset=small",
    "model.preset=nano",
    "model.preset=scale",
    "model.init=x",
    'model.init=x model.preset=medium+lora{"rank":4}',
)
SETTINGS = (
    "device=cpu",
    "axons.addresses=far.example:8091",
    "axons.addresses=far.example:8091 rounds=5",
    "axons.addresses=far.example:8091 data.windows=8",
    "chain.netuid=3 chain.network=test",
    "validator.invite=true ranking.tau=0.5",
    "codec.profile=lan optimizer.warmup=7",
    "codec.profile=wan",
    "optimizer.name=adamw",
    "optimizer.batch=8192",
    "optimizer.critical_batch=9000",
    "optimizer.lr=0.001",
    "optimizer.beta2=0.9",
    "optimizer.eps=1e-6",
    "chain.netuid=3 chain.network=test ranking.memory=30",
    "chain.netuid=3 chain.network=test ranking.discount=0.25 ranking.proof=cheap",
)


def resolved(line, version, columns):
    """The values of the settings `columns` for the typed ones in `line`, and the peak rate for 4,096 tokens."""
    given = {key: FLAGS[key].read(text, key) for key, text in (word.split("=") for word in line.split())}
    config = resolve(replace_values(ValidatorConfig(), given), version)
    values = values_of(config)
    return [*(str(values[key]) for key in columns), f"{peak_rate(config, 4096):.6g}"]


def main():
    columns = [key for key in FLAGS if is_open(ValidatorConfig(), key)]
    models = [model for model in MODELS if "lora" not in model or "lora.rank" in FLAGS]
    lines = [f"{model} {settings}" for model in models for settings in SETTINGS]
    cases = {line: " ".join(resolved(line, DEFAULTS, columns)) for line in lines}
    print(json.dumps({"version": DEFAULTS, "columns": " ".join(columns), "cases": cases}, indent=1))  # noqa: T201


if __name__ == "__main__":
    main()
