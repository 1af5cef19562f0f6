from dataclasses import replace

from fedgpt2.validator.plan.forecast import Estimate
from fedgpt2.validator.plan.lineup import Lineup
from fedgpt2.validator.plan.streaming_orders import StreamTerms, plan_streaming


def streaming_plan(config, workload, run, machines, exchange, period, *, number, seq_len, **more):
    """Return the plan of a streaming round that takes `period` seconds, and has enough data."""
    terms = StreamTerms(config, workload, replace(run, seq_len=seq_len), number, **more)
    return plan_streaming(terms, Lineup(Estimate(0.0, period, exchange), machines), room={})
