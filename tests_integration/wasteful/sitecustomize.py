"""A planted fault: with this folder in PYTHONPATH, each validator throws away every tenth contribution that it gets."""

import sys

if "validator" in sys.orig_argv:
    from dataclasses import replace
    from itertools import count

    from fedgpt2.errors import NetworkError, Reason
    from fedgpt2.validator.leader_role import Leading

    numbers = count(1)
    true_collect = Leading.collect

    async def collect(self):
        results = await true_collect(self)
        for place, result in enumerate(results):
            if result.received and next(numbers) % 10 == 0:
                # as if its order had been cancelled, so that no miner is blamed or suspended
                failure = NetworkError(Reason.CANCELLED, "thrown away")
                results[place] = replace(result, received=None, failure=failure, answered=False)
        return results

    Leading.collect = collect
