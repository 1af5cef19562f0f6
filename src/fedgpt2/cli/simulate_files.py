"""Write the rounds of simulations to a table (`--out`), and draw their losses (`--plot`)."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from fedgpt2.config import path_of
from fedgpt2.errors import UsageError
from fedgpt2.system.storage.files import disk_errors

_TABLES = (".csv", ".parquet")
_PICTURES = (".svg", ".png", ".pdf")


@dataclass(frozen=True)
class Labelled:
    """The result of a simulation (`Result.document`), and the values that tell it from others of a sweep."""

    values: Mapping[str, Any]
    document: Mapping[str, Any]


def check_files(out: str, plot: str) -> None:
    """Raise UsageError for a file name with another ending, and for `--plot` without matplotlib."""
    for flag, name, endings in (("--out", out, _TABLES), ("--plot", plot, _PICTURES)):
        if name and Path(name).suffix not in endings:
            raise UsageError(f"{flag} {name}: the name must end in {' or '.join(endings)}")
        if name and not path_of(flag, name).parent.is_dir():
            raise UsageError(f"{flag} {name}: there is no folder {path_of(flag, name).parent}")
    if plot:
        try:
            import matplotlib as mpl
        except ImportError as error:
            raise UsageError("--plot needs matplotlib: python -m pip install matplotlib") from error
        mpl.use("agg")


def write_files(results: Sequence[Labelled], out: str, plot: str) -> None:
    """Write a row per round to `out` and the held-out losses to `plot`; an empty name is left out."""
    if out:
        _write_table(results, path_of("--out", out))
    if plot:
        _draw(results, path_of("--plot", plot))


def _write_table(results: Sequence[Labelled], path: Path) -> None:
    import pyarrow as pa
    from pyarrow import csv, parquet

    table = pa.Table.from_pylist([{**each.values, **row} for each in results for row in each.document["rounds"]])
    with disk_errors(path):
        if path.suffix == ".csv":
            csv.write_csv(table, str(path))
        else:
            parquet.write_table(table, str(path))


def _draw(results: Sequence[Labelled], path: Path) -> None:
    import matplotlib.pyplot as plt

    figure, axes = plt.subplots(figsize=(8, 4.5), layout="constrained")
    for each in results:
        points = [(row["round"], row["val_loss"]) for row in each.document["rounds"] if row["val_loss"] is not None]
        label = ", ".join(f"{name} {value}" for name, value in each.values.items()) or "validation loss"
        axes.plot([x for x, _ in points], [y for _, y in points], marker="o", markersize=3, label=label)
    unigram = results[0].document["unigram_loss"]
    if unigram is not None:
        axes.axhline(unigram, color="#555555", linestyle="--", linewidth=1, label="unigram model")
    axes.set(xlabel="round", ylabel="validation loss, nats per token")
    axes.legend(frameon=False)
    with disk_errors(path):
        figure.savefig(path)
    plt.close(figure)
