"""The start and the records of a run with three sites, of which the smallest only trains and has no order."""

from collections.abc import Mapping

from fedgpt2.protocol.round_record import RoundRecord, SiteRecord
from fedgpt2.reporting.observe.observer import RunStart
from fedgpt2.types import Hotkey
from tests.support.records import miner_record, round_record

HOST = Hotkey("5GrwvaEF5zXb26Fz9rcQpDWS57CtERHpNehXCPcNoHGKutQY")
ADA = Hotkey("5FHneW46xGXgs5mUiveU4sbTyGBzmstUspZC92UhjJM694ty")
TINY = Hotkey("5FLSigC9HGRKVhB9FiEo4Y3koPsNmBmLJbpXg2mp1hXcS59Y")
NAMES = {HOST: "host", ADA: "Ada", TINY: "Tiny"}
SIZES = {HOST: 1500, ADA: 490, TINY: 10}
START = RunStart(run_dir="run", model="nano", source="a.csv", axons=("8091",), among_friends=True, sites=SIZES)

_INITIAL = {HOST: 5.0, ADA: 6.0}


def site_round(number: int, losses: Mapping[Hotkey, float] | None = None) -> RoundRecord:
    """The record of a round, after which the sites have measured these `losses`."""
    losses = losses or {}
    sites = tuple(
        SiteRecord(hotkey=key, sequences=size, dealt=0, initial_val_loss=_INITIAL.get(key), val_loss=losses.get(key))
        for key, size in SIZES.items()
    )
    miners = [miner_record(hotkey, axon=hotkey, weight=0.5) for hotkey in (HOST, ADA)]
    return round_record(number, miners, sites=sites, val_loss=max(losses.values(), default=None))
