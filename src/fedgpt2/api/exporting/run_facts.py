"""run.json of an export: the facts of its run. It is meant to be published, so it names no folder or wallet.

Of a run with sites, it says nothing of any file, not even of the host's.
"""

import os
import re
from contextlib import closing
from itertools import islice
from pathlib import PurePath
from typing import Any

from fedgpt2.api.exporting.model_card import ALONE_FACT, SIMULATED_FACT
from fedgpt2.api.runs import StoredRun
from fedgpt2.config.privacy import DELTA
from fedgpt2.model.pretrained.download import REPOSITORY, local_model
from fedgpt2.protocol.round_record import SIMULATED_AXON, RoundRecord
from fedgpt2.protocol.sites import Terms
from fedgpt2.reporting.observe.console_totals import Board, MinerStats
from fedgpt2.reporting.observe.miner_names import Names
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.run.ledger.site_groups import read_groups
from fedgpt2.run.migration.releases import is_before_records
from fedgpt2.run.recipe import read_recipe
from fedgpt2.run.run_info import without_site_data
from fedgpt2.training.privacy.assumption import assumption
from fedgpt2.version import __version__

_SHAPING = ("model", "data", "round", "codec", "optimizer", "aggregation")  # groups of settings that affect the model
_BUILT_IN = ("sample", "refinedweb")  # values of `--data.source`


def facts_of(run: StoredRun, number: int) -> dict[str, Any]:
    """Collect data of the run up to round `number`, as JSON values."""
    with closing(Ledger(run.folder / "ledger.sqlite", reading=True)) as ledger:
        board = Board(names=Names(ledger.names()))
        trained_tokens = 0  # without void rounds, whose sequences were given out again
        own: set[str] = set()  # the hotkeys of the miners that `train` has run on this machine
        for record in islice(ledger.records(), number):
            board.round_done(record)
            own.update(_own_miners(record, run))
            trained_tokens += record.progress
        groups = read_groups(ledger, number)
    terms = groups[-1].terms if groups else None
    unit = " or ".join(sorted({site.size.unit for group in groups for site in group.sites}))
    if is_before_records(run.facts.get("versions") or {}):  # those releases had other units
        unit = unit.replace("record", "row")
    is_simulated = any(map(_is_simulated, board.miners))
    is_alone = all(each.hotkey in own for each in board.miners.values()) and not (groups or is_simulated)
    return {
        **{name: True for name, holds in ((ALONE_FACT, is_alone), (SIMULATED_FACT, is_simulated)) if holds},
        **({"privacy": _privacy(terms, unit)} if terms and terms.epsilon else {}),
        "package": f"fedgpt2 {__version__}",
        **{name: run.facts.get(name) for name in ("run_id", "seed", "manifest_digest", "model", "versions")},
        "tokenizer": run.facts.get("tokenizer"),  # None: GPT-2's
        "ledger_head": run.head,
        "parameters": run.shape.without_lora().spec().parameters,
        "settings": _public_settings(run),
        "rounds": number,
        "rounds_that_kept_the_weights": board.kept,
        "tokens": trained_tokens,
        "bytes_down": board.bytes_down,
        "bytes_up": board.bytes_up,
        "train_loss": [loss for _, loss in board.train[:1] + board.train[-1:]],
        "initial_loss": board.initial_loss,
        "val_loss": [{"round": round_, "loss": loss} for round_, loss in board.held_out],
        "miners": [_miner(stats, board.names) for stats in board.miners.values()],
    }


def _privacy(terms: Terms, unit: str) -> dict[str, Any]:
    shared = {"hostile": terms.hostile, "members": len(terms.members), "assumption": assumption(terms)}
    return {"epsilon": terms.epsilon, "delta": DELTA, "unit": unit, **(shared if shared["assumption"] else {})}


def _is_simulated(axon: str) -> bool:
    """Whether a record's address of a miner is that of a simulated one."""
    return axon.startswith(SIMULATED_AXON) and axon.removeprefix(SIMULATED_AXON).isdecimal()


def _own_miners(record: RoundRecord, run: StoredRun) -> list[str]:
    """Return the hotkeys in a round that are known to be the operator's own, on the validator's machine."""
    hotkeys = [miner.hotkey for miner in record.miners]
    if record.is_direct:
        return [*hotkeys]
    hosts = record.evidence.hosts or ()
    has_own = run.facts.get("settings", {}).get("axons", {}).get("own")  # the demo's miners have such folders too
    return [hotkey for hotkey in hotkeys if hotkey in hosts or (has_own and (run.path / "miners" / hotkey).is_dir())]


def _public_settings(run: StoredRun) -> dict[str, dict[str, Any]]:
    """Return the settings that affect the model, with each path shortened to its last name."""
    stored = without_site_data(run.facts.get("settings", {}))
    settings = {name: dict(stored.get(name, {})) for name in _SHAPING}
    data = settings["data"]
    data.pop("cache", None)
    data.pop("kept_rows", None)
    for name in ("source", "held_out"):
        if data.get(name):
            data[name] = _public_source(data[name])
    model = settings["model"]
    if init := read_recipe(run.path).init:  # there, a folder has its full path
        model["init"] = init if REPOSITORY.fullmatch(init) else PurePath(init).name
    elif model.get("init"):
        model["init"] = _public_model(model["init"])
    if model.get("config"):
        model["config"] = _public_model(model["config"])
    return settings


def _public_source(source: str) -> str:
    """Shorten `text:/a/b/*.txt` to `text:*.txt`, and leave a data set of the hub as it is."""
    place = re.sub(r"^(text|parquet):", "", source)
    if source in _BUILT_IN or place.startswith("hf://"):
        return source
    name = PurePath(place).name or "."
    if name in _BUILT_IN:  # the card would state the licence of that data set
        name = f"./{name}"
    return source.removesuffix(place) + name


def _public_model(name: str) -> str:
    """Shorten a model's name as it was typed, unless the hub's cache shows that `a/b` is a repository and no folder."""
    is_on_hub = not os.path.exists(name) and local_model(name) is not None
    return name if is_on_hub else PurePath(name).name


def _miner(stats: MinerStats, names: Names) -> dict[str, object]:
    rounds = {name: stats.statuses[name] for name in ("admitted", "refused", "failed")}
    credit = {"verified_tokens": stats.last and stats.last.verified_tokens, "pay": stats.last and stats.last.pay}
    who = {"hotkey": stats.hotkey, "name": names.shown.get(stats.hotkey, "")}
    return {**who, **rounds, "reasons": dict(stats.reasons), "tokens": stats.tokens, **credit}
