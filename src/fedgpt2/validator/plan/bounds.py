"""Choose the codec of a miner whose orders are bounded by it, as are those of a miner without a work log."""

from collections.abc import Mapping
from dataclasses import replace

from fedgpt2.types import Hotkey
from fedgpt2.validator.plan.transfers import Offer, Transfers
from fedgpt2.validator.plan.workload import Workload

__all__ = ["Bound", "with_finer_codecs"]

Bound = Mapping[str, int]  # codec of the answer -> most tokens of the order; the finest codec first


def with_finer_codecs(
    chosen: Transfers, workload: Workload, offers: Mapping[Hotkey, Offer], bounds: Mapping[Hotkey, Bound]
) -> Transfers:
    """Spend the time that a bound leaves a miner on a finer codec, if it then gets more tokens and delays nobody."""
    gradients, times = dict(chosen.gradients), dict(chosen.times)
    for hotkey in bounds.keys() & times.keys():
        pace, sizes = workload.speed(hotkey).pace, offers[hotkey].answers
        if not pace:
            continue
        receiving, sending = times[hotkey]
        longest = max(sending, chosen.seconds - receiving - workload.pause)
        uploads = {name: sending * (size / sizes[gradients[hotkey]]) for name, size in sizes.items()}
        tokens = {
            name: min(bounds[hotkey][name], (chosen.seconds + sending - upload) / pace)
            for name, upload in uploads.items()
            if sending <= upload <= longest
        }
        best = max([gradients[hotkey], *reversed(tokens)], key=tokens.__getitem__)
        gradients[hotkey] = best
        times[hotkey] = receiving, uploads[best]
    return replace(chosen, gradients=gradients, times=times)
