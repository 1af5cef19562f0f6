"""The race: how soon `train` alone, groups of ours and a rival reach one test loss, as real processes on home links.

All contestants of a heat run at the same time, each machine on a share of a core. All times are seconds of a whole
core, which is the wall clock times that share. On a GPU, a share is one of the whole computer's time.

heats.py      what a heat and a contestant are
rules.py      the goal, arrivals, speed-ups and targets
inputs.py     the texts and the base model
machines.py   the machines of a heat; `cgroups.py` limits their processor time, and `turns.py` that on a GPU
ours.py       runs `train` and `join`; `watching.py` collects their checkpoints and rounds
theirs.py     runs a rival, whose program is in `rivals/`
table.py      the stored results
scoring.py    the test loss of saved weights; `curves.py` chooses the points, and interpolates
drift.py      corrects times for changes in the computer's speed
report.py     the printed tables; `rounds.py` has their figures about our rounds
commands.py   what the commands of `__main__.py` do
"""


class RaceError(Exception):
    """A heat cannot start, or has failed. The message is meant for the user."""
