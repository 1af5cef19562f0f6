"""The codecs that send few of the values. Frozen: only a flag, a resumed run or a released validator asks for them."""

from types import SimpleNamespace

from fedgpt2.compat.codecs.deadzone import DeadZone
from fedgpt2.compat.codecs.largest import Largest
from fedgpt2.compat.codecs.signs import Signs

__all__ = ["BY_NAME"]

BY_NAME = SimpleNamespace(
    **{f"top{kept}": Largest(f"top{kept}", kept) for kept in (512, 128, 64, 32)},
    **{f"sparse{ratio}": DeadZone(f"sparse{ratio}", ratio) for ratio in (16, 32, 64, 128, 256, 512, 1024, 2048)},
    **{f"signs{ratio}": Signs(f"signs{ratio}", ratio) for ratio in (32, 64, 128, 256)},
)
