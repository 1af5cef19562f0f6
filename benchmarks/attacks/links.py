"""The machines on which the simulated attacks stream: GPUs at home, beside a validator in a data centre."""

from fedgpt2.config import PRESETS

SPEED = 110_000  # tokens a second of GPT-2 small on an RTX 4090
SCALE = round(PRESETS["small"].spec().parameters / PRESETS["scale"].spec().parameters)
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
