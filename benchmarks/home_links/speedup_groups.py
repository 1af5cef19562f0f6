"""The groups of `speedup.py`, and the machine that they consist of."""

from dataclasses import dataclass

from fedgpt2.config import PRESETS

SPEED = 110_000  # tokens a second of GPT-2 small on an RTX 4090
SCALE = round(PRESETS["small"].spec().parameters / PRESETS["scale"].spec().parameters)
# A step of Muon takes that card an estimated 30 ms. On 20 tokens a parameter, `small` takes 9,792 steps and the scale
# model 904, so each step of the scale model is charged as 10.8 real ones.
STEP_TOKENS = round(0.030 * SPEED * 9792 / 904)
EMULATION = {
    "emulate.speed": SPEED,
    "emulate.down": 100,
    "emulate.up": 20,
    "emulate.delay": 40,
    "emulate.pause": 0.5,
    "emulate.validator_down": 1000,
    "emulate.validator_up": 1000,
    "emulate.scale": SCALE,
}

# what the runs of `lora_speedup.py` stand for: Llama-3.2-1B, its tokens, and its tokens a second
LORA_MODEL = 'llama:16x32x2048x8192x128256{"num_key_value_heads":8}+lora{"rank":16}'
LORA_TOKENS = 20_000_000
LORA_SPEED = 8000


def seconds_alone(tokens: int, steps: int) -> float:
    """Return the time that stands for so many tokens and optimizer steps of the scale model, on one machine."""
    return (tokens * SCALE + steps * STEP_TOKENS) / SPEED


@dataclass(frozen=True)
class Group:
    """Miners on 100/20 Mbit/s."""

    name: str
    speeds: tuple[float, ...]  # as shares of `SPEED`
    at_home: bool = False  # whether the first miner's machine runs the validator; otherwise that has 1 Gbit/s
    mirror: bool = False


GROUPS = {
    "home": Group("8 equal", (1,) * 8, at_home=True),
    "mirror": Group("8 equal, with a mirror", (1,) * 8, at_home=True, mirror=True),
    "four": Group("4 of speeds 4, 2, 2, 1", (1, 0.5, 0.5, 0.25), at_home=True),
    "eight": Group("8 equal", (1,) * 8),
    "churn": Group("8 equal, one replaced in each tenth of the run", (1,) * 8),
    "unequal": Group("8 of speeds 8, 8, 4, 4, 2, 2, 1, 1", (1, 1, 0.5, 0.5, 0.25, 0.25, 0.125, 0.125)),
    "sixteen": Group("16 equal", (1,) * 16),
    # The forecast is not fitted to these two.
    "three": Group("3 equal", (1,) * 3, at_home=True),
    "six": Group("6 of speeds 2, 2, 2, 1, 1, 1", (1, 1, 1, 0.5, 0.5, 0.5)),
}
