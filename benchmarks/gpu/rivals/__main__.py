"""Do what order.json in the working folder says."""

import time
from importlib.util import find_spec

from benchmarks.gpu.rivals.order import LIBRARIES, Order, tell


def main() -> None:
    """Report the libraries that are missing, or else do the work."""
    began = time.time()
    order = Order.read()
    if missing := [name for name in LIBRARIES[order.rival] if order.model and not find_spec(name)]:
        tell(absent=missing)
        return
    if order.rival == "unsloth":
        import unsloth  # noqa: F401  (it sets variables that torch reads when it is imported)
    from benchmarks.gpu.rivals.work import train, try_out

    if order.is_trial:
        try_out(order, began)
    else:
        train(order)


if __name__ == "__main__":
    main()
