"""What sites gain: right answers on Banking77, beside the pooled files, one site alone, and Flower's FedAvg.

splits.py     the files of the sites, from the data set
runs.py       what a run is, and those of the whole benchmark
machines.py   three machines on home links, and their costs
ours.py       runs `train` and `join`
theirs.py     runs Flower, whose apps are in `flower/` and `flower_opacus/`
fedavg.py     the training of the first app; `dp_fedavg.py` has that of the second
examples.py   the prompt format and the predictions of a model, for the rival and the counter
counter.py    counts right answers
measuring.py  trains and counts one run, and keeps its result
figures.py    the table of docs/results.md, and the claims; `protected_figures.py` has those of protected runs
"""

from benchmarks import RESULTS

RECORD = RESULTS / "sites.json"


class SitesError(Exception):
    """A run cannot start, or has failed. The message is meant for the user."""
