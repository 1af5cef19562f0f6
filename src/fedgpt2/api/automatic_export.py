"""The export that a run keeps in its directory, from which another run can start."""

import json
import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import TypeVar

from fedgpt2.config import Model, SimulationConfig, ValidatorConfig
from fedgpt2.errors import CheckpointError, FedGPT2Error, RunDirectoryError, UsageError
from fedgpt2.terminal import shell_command

C = TypeVar("C", bound=ValidatorConfig | SimulationConfig)


def current_export(folder: Path, form: str = "auto") -> Path:
    """Return the folder `export` of the run in `folder`, written anew unless it has the same rounds and that `form`.

    So it keeps the scores that it may have got. Of a LoRA run it has only the adapter: merged weights would take a
    hundred times the space, after every start. Blocking. Raises as `export` does.
    """
    return _exported(folder, folder / "export", None, form)


def last_export(folder: Path, last: int, form: str = "auto") -> Path | None:
    """Write the weights of a run's `last` round to `export-last` if `current_export` has earlier ones; else None.

    Once that folder exists, it is kept up to date. Blocking. Raises as `export` does.
    """
    out = folder / "export-last"
    has_earlier = _fact(folder / "export", "rounds") != last
    if has_earlier or out.exists():
        _exported(folder, out, last, form)
    return out if has_earlier else None


def keep_best_export(folder: Path) -> Path | None:
    """Export the best weights of a run that will no longer keep them; None if its last checkpoint has none.

    They go to `export-best`, or beside it if that has the best weights of an earlier stage. Blocking. Raises as
    `export` does.
    """
    if not any(folder.glob("checkpoints/round-*/best.safetensors")):
        return None
    from fedgpt2.api.runs import holds_run, open_run, open_weights

    stored = open_run(folder) if holds_run(folder) else None
    newest = next(iter(stored.checkpoints.values()), None) if stored else None
    if stored is None or newest is None or not (folder / "checkpoints" / newest / "best.safetensors").exists():
        return None
    _, _, best_round = open_weights(stored)
    stages = count(2)
    out = folder / "export-best"
    while out.exists() and _fact(out, "rounds") != best_round:
        out = folder / f"export-best-{next(stages)}"
    return out if out.exists() else _exported(folder, out, None)


def export_at_end(folder: Path, form: str = "auto") -> None:
    """Write the exports of a run that is ending, if it has weights. Blocking.

    A failure must not keep the model from the miners, so it is left to the next `current_export` to raise.
    """
    from fedgpt2.api.runs import open_run

    with suppress(FedGPT2Error, OSError):
        if saved := open_run(folder).checkpoints:
            current_export(folder, form)
            last_export(folder, max(saved), form)


def has_current_export(folder: Path) -> bool:
    """Whether `folder` holds a run whose export is of its last round. Blocking."""
    from fedgpt2.api.runs import holds_run, open_run

    return holds_run(folder) and _fact(folder / "export", "ledger_head") == open_run(folder).head


def _exported(folder: Path, out: Path, round_: int | None, form: str = "auto") -> Path:
    from fedgpt2.api.export import export
    from fedgpt2.api.exporting.multimodal_form import has_form
    from fedgpt2.api.runs import open_run

    stored = open_run(folder)
    if _fact(out, "ledger_head") != stored.head or not has_form(out, stored, form):
        export(stored, out, round=round_, overwrite=True, adapter=bool(stored.shape.lora), form=form)
    return out


def _fact(out: Path, name: str) -> object:
    """Return an entry of an export's run.json; None if there is no such export."""
    with suppress(OSError, ValueError, KeyError):
        return json.loads((out / "run.json").read_bytes())[name]
    return None


def exported_init(model: Model, notice: Callable[[str], None]) -> Model:
    """If `--model.init` names a run directory, return the settings with its export. Blocking. Raises UsageError."""
    folder = Path(os.path.expanduser(model.init))
    if not (model.init and (folder / "ledger.sqlite").is_file()):
        return model
    try:
        out = current_export(folder)
    except CheckpointError as error:
        raise UsageError(f"--model.init: {error}") from error
    except RunDirectoryError as error:
        command = shell_command("fedgpt2 export", {"--run.dir": model.init, "--out": "FOLDER"})
        advice = f"if it is read-only, name the result of `{command}`"
        raise UsageError(f"--model.init {model.init}: the run cannot be exported: {error}; {advice}") from error
    notice(f"--model.init {model.init} is a run: using its weights in {out}")
    return replace(model, init=str(out))


def with_exported_init(config: C, notice: Callable[[str], None]) -> C:
    """Do as `exported_init` with the settings of a program."""
    return replace(config, model=exported_init(config.model, notice))
