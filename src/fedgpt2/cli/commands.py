"""The table of commands: the default settings, the function and the help text of each.

The module of a command is imported after its flags are parsed, so `--help` does not import torch, bittensor or aiohttp.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from fedgpt2.cli.command_settings import (
    BackupSettings,
    BudgetsSettings,
    DashboardSettings,
    DemoSettings,
    EvaluateSettings,
    EvidenceSettings,
    ExportSettings,
    KeySettings,
    PrefetchSettings,
    RankingSettings,
    SampleSettings,
    ShowSettings,
    SimulateSettings,
    VerifySettings,
)
from fedgpt2.config import (
    MinerConfig,
    PromoteSettings,
    TrainConfig,
    ValidatorConfig,
)
from fedgpt2.config.forecast import ForecastSettings
from fedgpt2.config.network import InviteSettings
from fedgpt2.config.programs import JoinConfig
from fedgpt2.tools.settings import (
    ConformanceSettings,
    DoctorJoinSettings,
    DoctorMinerSettings,
    DoctorTrainSettings,
    DoctorValidatorSettings,
)

if TYPE_CHECKING:
    from _typeshed import DataclassInstance


@dataclass(frozen=True)
class Command:
    """A command of `fedgpt2`."""

    settings: "DataclassInstance"  # with the default values
    function: str  # MODULE:FUNCTION in fedgpt2; takes the settings and returns the exit code
    about: str
    example: str  # flags of the example that --help shows
    arguments: str = ""  # names of the positional arguments, passed on to the function
    shown: str = ""  # the flags of --help, in their order; empty: the `common` ones
    tolerated: "DataclassInstance | None" = None  # settings of the command that it is about; it accepts their flags too
    brief: str = ""  # `about` in one line of the first screen


HELP_ALL = "--help-all"
HELP_FLAGS = frozenset({"-h", "--help", HELP_ALL})

_TRAINING = "data.source model.init model.preset lora.rank lora.bits epochs tokens"
SECTIONS: Mapping[str, tuple[str, ...]] = {
    "Train and use a model": ("train", "sample", "evaluate", "export", "demo"),
    "Train with friends, or with sites that keep their data": ("invite", "join", "plan"),
    "Check and inspect": ("doctor", "data", "dashboard", "ranking", "backup"),
    "Run validators and miners separately": ("validator", "miner", "key", "promote", "evidence"),
    "Study attacks, and test other miners": ("simulate", "conformance"),
}
"""The first word of each command, by who needs it."""


COMMANDS: Mapping[str, Command] = {
    "demo": Command(
        DemoSettings(),
        "cli.demo:run",
        "Train a small GPT-2 with four honest miners and a hostile one on this machine.",
        "--seconds 60 --open",
        brief="Watch a small model learn from five miners, one of them hostile.",
    ),
    "miner": Command(
        MinerConfig(),
        "cli.miner:run",
        "Compute gradients for validators until stopped.",
        "--wallet.name miners --wallet.hotkey M1 --axon.port 8091 --device cuda:0",
    ),
    "validator": Command(
        ValidatorConfig(),
        "cli.validator:run",
        "Train a language model with the miners at --axons; resume the run in --run.dir if it exists.",
        "--wallet.name validator --axons 8091 8092 --device cuda:0",
    ),
    "train": Command(
        TrainConfig(),
        "cli.train:run",
        "Train or fine-tune a language model on this machine's CPU or GPUs, and export the best weights.",
        "--data.source my.txt --model.init distilbert/distilgpt2",
        shown=f"{_TRAINING} rounds run.dir device optimizer.lr optimizer.batch data.column data.question data.answer "
        "data.seq_len data.held_out run.patience data.sites data.person privacy.epsilon terms.answers "
        "terms.hostile terms.members data.share base.share validator.share_model validator.relay",
        brief="Train or fine-tune GPT-2, Llama, Qwen or another language model.",
    ),
    "invite": Command(
        InviteSettings(),
        "cli.invite:run",
        "Print a link with which others join a run, or list or withdraw its links; the run goes on.",
        "--text --note Ada --address 203.0.113.5:8089",
        brief="Print a link with which others join a run, or withdraw one.",
    ),
    "join": Command(
        JoinConfig(),
        "cli.join:run",
        "Work for the run that a link names, until it ends: as a friend, or as a site with --data.own.",
        "fedgpt2://KEY@HOST:PORT/SECRET --name Ada",
        "LINK",
        shown="name device run.threads keep data.source data.own data.column data.question data.answer data.person "
        "terms.code terms.hostile terms.members privacy.epsilon base.allow use_relay",
        brief="Work for the run that a link names, as a friend or as a site.",
    ),
    "plan": Command(
        ForecastSettings(),
        "cli.plan:run",
        "Estimate the training time for given machines and bandwidths, compared with the fastest machine alone.",
        "--speeds 110000 110000 55000 --down 100 --up 20 --tokens 2.5B",
        shown=f"speeds down up {_TRAINING} data.sites sizes validator.down validator.up validator.mirror json",
        tolerated=TrainConfig(),
        brief="Estimate the training time for given machines and bandwidths.",
    ),
    "promote": Command(
        PromoteSettings(),
        "cli.promote:run",
        "Make a running validator the leader of a run that has several (--takeover.validators).",
        "--validator 8087 --wallet.name validator",
    ),
    "doctor train": Command(
        DoctorTrainSettings(),
        "cli.doctor:run_train",
        "Check that `fedgpt2 train` with the same flags can run here, and estimate how long it takes.",
        "--data.source my.txt --model.init distilbert/distilgpt2 --epochs 3",
        shown=f"{_TRAINING} data.sites run.dir device json",
    ),
    "doctor join": Command(
        DoctorJoinSettings(),
        "cli.doctor:run_join",
        "Check that `fedgpt2 join` with the same flags reaches the host, and measure how fast this machine computes.",
        "fedgpt2://KEY@HOST:PORT/SECRET --name Ada",
        "LINK",
        shown="name device data.source data.own data.column data.person model.init lora.rank json",
    ),
    "doctor miner": Command(
        DoctorMinerSettings(),
        "tools.doctor.miner:run",
        "Check that a miner with these settings can run here, and measure how fast this machine computes.",
        "--axon.port 8091 --device cuda:1",
        shown="wallet.name wallet.hotkey axon.port axon.host axon.validators validator device data.source "
        "model.preset model.init lora.rank tokens json",
    ),
    "doctor validator": Command(
        DoctorValidatorSettings(),
        "cli.doctor:run",
        "Check that a validator with these settings can run here and reaches its miners; try a round with them.",
        "--axons 8091 8092 --device cuda:0",
    ),
    "conformance": Command(
        ConformanceSettings(),
        "tools.conformance.program:run",
        "Test a miner, written in any language, against the protocol; show each rule that it breaks.",
        "--axon 8091",
    ),
    "key": Command(
        KeySettings(),
        "cli.key:run",
        "Print the public address of a hotkey (signing key); create the hotkey if it is missing.",
        "--wallet.name miners --wallet.hotkey M1",
    ),
    "simulate": Command(
        SimulateSettings(),
        "cli.simulate:run",
        "Simulate a run with many miners, some of them hostile, in one process.",
        "--miners 8 --attack sign_flip --byzantine 2 --rounds 20",
    ),
    "ranking": Command(
        RankingSettings(),
        "cli.ranking:run",
        "Print the verified work and the pay of a run's miners; --replay recomputes it from the ledger.",
        "--run.dir runs/default --replay --set ranking.period=200",
    ),
    "dashboard": Command(
        DashboardSettings(),
        "cli.dashboard:run",
        "Show a run on the same web page that a running validator serves.",
        "--run.dir runs/default --open",
    ),
    "sample": Command(
        SampleSettings(),
        "cli.sample:run",
        "Print text generated by a run, an export or a published model.",
        '--run.dir runs/default --prompt "The people"',
        brief="Let a model continue a text, or chat with it.",
    ),
    "evaluate": Command(
        EvaluateSettings(),
        "cli.evaluate:run",
        "Measure a model's loss on a data set, its right answers, or its scores on tasks such as HellaSwag.",
        "--model runs/default --answers --data.source test.csv",
        shown="model data.source answers baseline out tokens system only_held_out windows seq_len tasks no_chat limit "
        "json device",
        brief="Measure a model's loss, its right answers or its task scores.",
    ),
    "evidence": Command(
        EvidenceSettings(),
        "cli.evidence:run",
        "Check a follower's evidence that a leader cheats; it needs neither the run nor a network.",
        "runs/default/evidence/round-000012-wrong_step --json",
        "FOLDER",
    ),
    "backup": Command(
        BackupSettings(),
        "cli.backup:run",
        "Copy a run, also while it goes on; a validator can continue it from the copy.",
        "--run.dir runs/default --out backups/monday",
    ),
    "export": Command(
        ExportSettings(),
        "cli.export:run",
        "Write a run's model as a folder that transformers opens.",
        "--run.dir runs/default --out model",
        brief="Write a run's model as a folder that transformers opens.",
    ),
    "data verify": Command(
        VerifySettings(),
        "cli.data:verify",
        "Show the files and licence of a data set, count an epoch, and check the cache.",
        "--data.source sample",
        shown="data.source data.column data.question data.answer model.init data.sites data.person "
        "terms.answers terms.system pages",
    ),
    "data budgets": Command(
        BudgetsSettings(),
        "cli.data_budgets:run",
        "List the data sets of this user's protected sites, with what each has spent.",
        "--json",
    ),
    "data prefetch": Command(
        PrefetchSettings(),
        "cli.data:prefetch",
        "Fill the cache with the data that miners need in the given rounds.",
        "--rounds 100 --slots 8 --held_out",
    ),
    "data show": Command(
        ShowSettings(),
        "cli.data_show:run",
        "Show the sequences of a slot (a miner) in a round, and which tokens count in the loss.",
        "3 0 --data.source sample",
        "ROUND SLOT",
    ),
}
