"""Every module in a `modules-COMMIT.txt` imports by its path, with the names of its `__all__` and their arguments."""

import importlib
import importlib.util
import pkgutil
import re
from pathlib import Path

import pytest

from fedgpt2.compat.moved import stubs, todays_path
from tests.released.make_modules import parameters, spelled

HERE = Path(__file__).parent
MODULES = {
    file.stem.removeprefix("modules-"): {name: calls for name, *calls in map(str.split, file.read_text().splitlines())}
    for file in sorted(HERE.glob("modules-*.txt"))
}

# Internals that went or changed with their mechanism. No manual, example or public signature has offered them.
SINCE_FIFTH = {
    # who takes part, and the quorum
    "aggregation.registry": "fewest",
    "observe.progress": "Progress",
    "plan.choice": "Candidate Choice choose",
    "plan.joining": "awaiting_return with_time_to_join",
    "plan.streaming": "plan_streaming",
    "plan.workload": "UNNEEDED_SECONDS Workload",
    "validator.candidate": "candidate_weights",
    "validator.context": "RunContext",
    "validator.miners.choosing": "choice_for joining",
    "validator.miners.planning": "plan_for",
    "validator.miners.roster": "Known Roster",
    "validator.miners.suspension": "History Suspensions",
    "validator.miners.time_limit": "WaitLimit wait_limit",
    "validator.run.summary": "summary_after",
    "validator.step.update": "choose_rule",
    # the laws of streaming
    "plan.forecast": "estimates outer_step",
    # the validation set and its schedule
    "data.spool": "Spool",
    "validator.direct.round": "DirectRound",
    "validator.evaluating": "evaluate_round",
    # the samplers
    "validator.direct.batches": "read_batch read_by_slots",
    # the phases of a round
    "validator.leading": "Leading",
    "validator.round": "judge_round take_step",
    "validator.step.judging": "measure_round",
    # the table of buffers
    "validator.run.requirements": "needs",
    # the start of a run
    "simulate.text": "has_masks",
    # stored heads and new tokens
    "model.stored": "StoredTensors",
    "validator.run.initial_weights": "fetch_base",
    # the exact checks
    "followers.following": "Following",
    "simulate.hostile_work": "HostileWork",
    # the limit on decoded rows
    "data.formats.typed_tables": "table_documents",
}
SINCE_SIXTH = {
    # the exact checks
    "tools.simulate.hostile_work": "HostileWork",
    "validator.context": "RunContext",
    "validator.followers.following": "Following",
    # who works, and by which algorithm
    "validator.miners.choosing": "Group choice_for closing_choice",
    "validator.miners.planning": "plan_for",
    "validator.miners.roster": "Known",
    "validator.plan.arrangement": "arrange measured_gain to_recall",
    "validator.plan.choice": "Candidate Choice Forecaster awaiting_return choose with_time_to_join",
    "validator.plan.choosing": "Group choice_for closing_choice",
    "validator.plan.forecast": "estimates",
    "validator.plan.planning": "plan_for",
    "validator.plan.results": "Results Stretch",
    "validator.plan.roster": "Known",
    "validator.plan.streaming": "plan_streaming",
    "validator.run.summary": "Knowledge",
    # the limit on decoded rows
    "data.formats.typed_tables": "table_documents",
}
SINCE_SEVENTH = {
    # the accounts, whose former fields `compat.verified` has
    "validator.ranking.verified.account": "Account DIRECT_CREDIT Entry",
    # the end of a run
    "validator.context": "RunContext",
    # the limit on decoded rows
    "data.formats.typed_tables": "table_documents",
}
SINCE_EIGHTH = {
    # the judgement of friends
    "validator.ranking.verified.account": "Account LEAST_AGREEMENT",
    "validator.ranking.verified.cheap_checks": "is_barely_useful",
    "validator.ranking.verified.log_checks": "Judged",
    # the end of a run
    "validator.context": "RunContext",
    # the limit on decoded rows
    "data.formats.typed_tables": "table_documents",
}
REPLACED = {"8fc1136": SINCE_FIFTH, "4d680da": SINCE_SIXTH, "ed2887e": SINCE_SEVENTH, "7f18a07": SINCE_EIGHTH}
UNUSED = {"ADAPTIVE", "SYBILS", "has_address", "write_template", "write_weights"}  # internals that nothing called

each_release = pytest.mark.parametrize("release", MODULES)


def accepts(thing, former):
    """Whether all calls that fitted the `former` parameters still fit."""
    today = [*map(spelled, parameters(thing))]
    positional = [each.rstrip("=") for each in former if not each.startswith("*")]
    keeps_places = [each.rstrip("=") for each in today[: len(positional)]] == positional
    keeps_names = {each.strip("*=") for each in former} <= {each.strip("*=") for each in today}
    required = {each.lstrip("*") for each in today if not each.endswith("=")}
    return keeps_places and keeps_names and required <= {each.lstrip("*") for each in former}


def differences(release):
    for path, calls in MODULES[release].items():
        module = importlib.util.find_spec(path) and importlib.import_module(path)
        for call in calls:
            name, _, former = call.rstrip(")").partition("(")
            if not (hasattr(module, name) and accepts(getattr(module, name), former.split(",") if former else [])):
                yield f"{path}:{name}"


@each_release
def test_only_the_internals_of_replaced_mechanisms_differ(release):
    replaced = {f"fedgpt2.{path}:{name}" for path, names in REPLACED[release].items() for name in names.split()}
    for path, calls in MODULES[release].items():
        replaced |= {f"{path}:{name}" for name in UNUSED & {call.partition("(")[0] for call in calls}}
    assert set(differences(release)) == replaced


def test_a_former_path_gives_todays_objects_in_each_form_of_import():
    import fedgpt2.ledger.ledger
    from fedgpt2 import codec
    from fedgpt2.reporting.ledger.ledger import Ledger
    from fedgpt2.simulate import peers
    from fedgpt2.tools.simulate.miners import SimulatedMiners
    from fedgpt2.training.codec import CODECS

    assert fedgpt2.ledger.ledger.Ledger is Ledger
    assert codec.CODECS is CODECS
    assert peers.SimulatedPeers is SimulatedMiners
    with pytest.raises(ModuleNotFoundError, match=r"fedgpt2\.ledger\.nothing"):
        importlib.import_module("fedgpt2.ledger.nothing")


@pytest.mark.parametrize(
    ("former", "today"),
    [
        ("training.codec.deadzone:DeadZone", "codecs.deadzone:DeadZone"),
        ("training.codec.largest:Largest", "codecs.largest:Largest"),
        ("training.codec.signs:Signs", "codecs.signs:Signs"),
        ("training.algorithms.local_steps:LocalTraining", "algorithms.local_steps:LocalTraining"),
        ("training.algorithms.one_gradient:ComputingAhead", "algorithms.computing_ahead:ComputingAhead"),
        ("validator.plan.transfers:plan_transfers", "planner.transfers:plan_transfers"),
    ],
)
def test_a_frozen_algorithm_keeps_its_former_path(former, today):
    assert pkgutil.resolve_name(f"fedgpt2.{former}") is pkgutil.resolve_name(f"fedgpt2.compat.{today}")


@pytest.mark.slow
def test_type_checkers_find_the_documented_paths():
    surfaces = "".join(path.read_text() for path in HERE.glob("surface-*.txt"))
    offering = {path for modules in MODULES.values() for path, calls in modules.items() if calls}
    named = {path for path in offering if re.search(rf"^python {re.escape(path)}\.\w+(\(|$)", surfaces, re.MULTILINE)}
    files = {path for path in named if todays_path(path)}
    assert len(files) > 5
    texts = {".".join(file.with_suffix("").parts).removesuffix(".__init__"): text for file, text in stubs().items()}
    for path in files:
        assert f"from {todays_path(path)} import *" in texts[path]
