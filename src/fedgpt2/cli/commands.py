"""Every command: its settings, the function that runs it, and its help text.

The module of a command is imported after its flags are parsed, so `--help` does not import torch, bittensor or aiohttp.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from fedgpt2.config import (
    Dashboard,
    Data,
    DataSource,
    Log,
    MinerConfig,
    Model,
    Privacy,
    PromoteSettings,
    SimulationConfig,
    SiteTerms,
    TrainConfig,
    ValidatorConfig,
    Wallet,
    setting,
)
from fedgpt2.config.forecast import ForecastSettings
from fedgpt2.config.network import InviteSettings
from fedgpt2.config.programs import JoinConfig
from fedgpt2.setting_fields import LARGEST_SEED, auto, part_of
from fedgpt2.tools.settings import (
    ConformanceSettings,
    DoctorJoinSettings,
    DoctorMinerSettings,
    DoctorTrainSettings,
    DoctorValidatorSettings,
)

if TYPE_CHECKING:
    from _typeshed import DataclassInstance


_DEVICE_HELP = "PyTorch device for computing: cpu, cuda, cuda:N, mps, or auto: cuda if there is one"
_VARIABLES_HELP = "variables of the chat template, as a JSON object; they override those of the training data"
_SYSTEM_HELP = "system message of conversations; auto: that of the training data; empty: none"
_RUN_HELP = "run directory; in a folder of runs, the one that trained last is used"


@dataclass(frozen=True)
class DemoSettings:
    """Settings of `fedgpt2 demo`."""

    seconds: float = setting(98.0, "time limit in seconds; up to twice as long if the machine is slow", least=1)
    rounds: int = setting(0, "maximum number of rounds to train; 0: as many as the time allows", least=0)
    seed: int = setting(1337, "seed of the run; also decides which miner is hostile", least=0, most=LARGEST_SEED)
    run_dir: str = setting("", "run directory to create; empty: runs/demo-DATE-TIME", flag="run.dir")
    no_hostile: bool = setting(False, "run honest miners only", flag="no-hostile")
    dashboard: Dashboard = Dashboard(auto(8090))  # noqa: RUF009  (an immutable default)
    log: Log = Log()  # noqa: RUF009  (an immutable default)
    open: bool = setting(False, "open the live page in a web browser")


@dataclass(frozen=True)
class SimulateSettings(SimulationConfig):
    """Settings of `fedgpt2 simulate`."""

    json: bool = setting(False, "print JSON instead of tables", common=True)
    out: str = setting("", "write a table with a row per round to this file (.csv or .parquet)", common=True)
    plot: str = setting("", "plot the losses to this file (.svg, .png or .pdf)", common=True)
    sweep: tuple[str, ...] = setting(
        (),
        "run a simulation for each combination of the settings NAME=VALUE,VALUE",
        common=True,
        note="Example: `--sweep aggregation.rule=default,median attack=alie,ipm`. Several simulations run at the same "
        "time, with one thread each unless `--run.threads` is set.",
    )

    def config(self) -> SimulationConfig:
        """The settings of each simulation."""
        return part_of(self, SimulationConfig)


@dataclass(frozen=True)
class KeySettings:
    """Settings of `fedgpt2 key`."""

    wallet: Wallet = Wallet()  # noqa: RUF009  (an immutable default)


@dataclass(frozen=True)
class RankingSettings:
    """Settings of `fedgpt2 ranking`."""

    run_dir: str = setting("runs", _RUN_HELP, flag="run.dir")
    miner: str = setting("", "miner whose rounds to print: its name, its hotkey, or the first letters of that")
    receipts: str = setting("", "a miner's receipts.jsonl, to check that the ledger was not rewritten since")
    head: str = setting("", "head of the hash chain that a receipt states, to check that this ledger has it")
    replay: bool = setting(False, "recompute the ranking from the ledger; list differences from the recorded ranking")
    set: tuple[str, ...] = setting((), "settings to change in a --replay, such as ranking.period=200")
    rules: tuple[str, ...] = setting(
        (), "allow importing the run's plugin, given as package.module:object", flag="ranking.rule"
    )
    json: bool = setting(False, "print one JSON object")


@dataclass(frozen=True)
class DashboardSettings:
    """Settings of `fedgpt2 dashboard`."""

    run_dir: str = setting("runs", _RUN_HELP, flag="run.dir", common=True)
    dashboard: Dashboard = Dashboard(auto(8090))  # noqa: RUF009  (an immutable default)
    open: bool = setting(False, "open the page in a web browser", common=True)
    out: str = setting("", "write the page to this folder, for any web host", common=True)


@dataclass(frozen=True)
class SampleSettings:
    """Settings of `fedgpt2 sample`."""

    run_dir: str = setting("runs", _RUN_HELP, flag="run.dir")
    model: str = setting("", "export, other model folder, or OWNER/NAME on the Hugging Face hub; replaces --run.dir")
    prompt: str = setting(
        "",
        "text to continue; empty: the program asks for texts, one after another",
        note="Without a terminal, an empty prompt makes the model start a new document.",
    )
    chat: bool = setting(False, "answer the prompt, or hold a conversation, in the model's chat template")
    system: str = setting(auto(""), _SYSTEM_HELP)
    tokens: int = setting(auto(100), "maximum number of new tokens to print; auto: the model's, or 100", least=1)
    temperature: float = setting(
        auto(0.8), "softmax temperature; 0: always the most likely token; auto: the model's, or 0.8", least=0
    )
    top_k: int = setting(
        auto(50), "number of most likely tokens to draw from; 0: all; auto: the model's, or 50", least=0
    )
    top_p: float = setting(
        auto(1.0), "total probability of the tokens to draw from; auto: the model's, or 1", least=0, most=1
    )
    repetition_penalty: float = setting(
        auto(1.0), "penalty on tokens that have occurred; 1: none; auto: the model's, or 1", least=0.01
    )
    seed: int = setting(0, "seed of the random draws", least=0, most=LARGEST_SEED)
    round: int = setting(0, "round of the checkpoint to use; 0: the best or newest", least=0)
    device: str = setting("auto", _DEVICE_HELP)
    chat_template_kwargs: str = setting("", _VARIABLES_HELP)
    prompts: str = setting("", "file with a prompt in each line or record; -: standard input")
    out: str = setting("", "write the --prompts and their texts to this file (.csv or .jsonl)")
    column: str = setting("", "column or key with the --prompts; empty: detect it", flag="data.column")
    format: str = setting(
        "", "format of the --prompts, such as text, csv or jsonl; empty: detect it", flag="data.format"
    )
    encoding: str = setting("", "encoding of the --prompts, if they are not UTF-8", flag="data.encoding")
    sheet: str = setting("", "sheets of a workbook with the --prompts; empty: its visible tables", flag="data.sheet")


@dataclass(frozen=True)
class EvaluateSettings:
    """Settings of `fedgpt2 evaluate`."""

    model: str = setting(
        "runs",
        "run directory, folder written by transformers, or OWNER/NAME on the Hugging Face hub",
        note="In a folder of runs, the one that trained last is used.",
        flag="model",
        common=True,
    )
    data: DataSource = DataSource(auto(DataSource().source))  # noqa: RUF009  (an immutable default)
    windows: int = setting(
        0,
        "maximum number of sequences; 0: all of your files, or 16 validation sequences of a corpus",
        common=True,
        least=0,
    )
    seq_len: int = setting(
        0, "sequence length; 0: the model's context length (at most 1,024, except for GPT-2)", common=True, least=0
    )
    only_held_out: bool = setting(False, "measure only what the model's run held out of your files", common=True)
    tasks: str = setting(
        "",
        "tasks of lm-evaluation-harness to score instead, such as lambada_openai,hellaswag",
        note="`NAME=FILE` reads a task's examples from a local file. See judge.md.",
        common=True,
    )
    limit: int = setting(0, "number of --answers, or of examples in each of the --tasks; 0: all", common=True, least=0)
    round: int = setting(0, "round of the run's checkpoint to use; 0: the best or newest", least=0)
    json: bool = setting(False, "print one JSON object", common=True)
    device: str = setting("auto", _DEVICE_HELP, common=True)
    answers: bool = setting(False, "count the right answers to the questions in --data.source, or to the held-out ones")
    baseline: str = setting(
        "base", "model to compare the --answers with; base: the one that the run began from; or none"
    )
    out: str = setting("", "write all questions and --answers to this file (.csv or .jsonl)")
    tokens: int = setting(0, "maximum number of tokens in each of the --answers; 0: enough for the longest", least=0)
    chat: bool = setting(False, "ask the --tasks in the chat template, as a model that has learnt it always is")
    no_chat: bool = setting(False, "ask the --tasks without the chat template")
    system: str = setting(auto(""), _SYSTEM_HELP)


@dataclass(frozen=True)
class EvidenceSettings:
    """Settings of `fedgpt2 evidence`."""

    device: str = setting("cpu", _DEVICE_HELP)
    optimizer: str = setting(
        "", "allow importing the run's plugin, given as package.module:object", flag="optimizer.name"
    )
    rule: str = setting("", "allow importing the run's plugin, given as package.module:object", flag="aggregation.rule")
    json: bool = setting(False, "print one JSON object")


@dataclass(frozen=True)
class BackupSettings:
    """Settings of `fedgpt2 backup`."""

    run_dir: str = setting("runs/default", "run directory", flag="run.dir")
    out: str = setting("", "new folder for the copy (required)")
    round: int = setting(0, "go back to the last checkpoint up to this round; 0: copy the newest", least=0)


@dataclass(frozen=True)
class ExportSettings:
    """Settings of `fedgpt2 export`."""

    run_dir: str = setting("runs", "run directory, a folder of runs, or a model's or adapter's folder", flag="run.dir")
    out: str = setting("", "folder for the model (required)")
    round: int = setting(0, "round of the checkpoint to export; 0: the best or newest", least=0)
    overwrite: bool = setting(False, "write into a folder that is not empty")
    dtype: str = setting("fp32", "type of the weights: fp32, or bf16 for half the size")
    adapter: bool = setting(False, "write only the LoRA adapter, for peft; by default it is merged into its base")
    bases: tuple[str, ...] = setting(
        (), "folder of the run's base or initial model, if that has moved", flag="base.allow", paths=True
    )
    chat_template_kwargs: str = setting("", _VARIABLES_HELP)
    form: str = setting(
        "auto",
        "for a model that also reads images: published (all of it), text (its text model) or auto",
        note="With auto, it is the form of the run's earlier export, and usually the whole model. See models.md.",
    )


@dataclass(frozen=True)
class DataSettings:
    """Settings that determine the text of a run, and which miner gets which part of it."""

    data: Data = Data()  # noqa: RUF009  (an immutable default)
    model: Model = Model()  # noqa: RUF009  (an immutable default)
    seed: int = setting(
        1337,
        "seed of the run; determines which miner gets which sequences",
        common=True,
        flag="run.seed",
        least=0,
        most=LARGEST_SEED,
    )
    device: str = setting("auto", "device of the run, on which the sequence length may depend")
    privacy: Privacy = Privacy()  # noqa: RUF009  (an immutable default)


@dataclass(frozen=True)
class VerifySettings(DataSettings):
    """Settings of `fedgpt2 data verify`."""

    pages: int = setting(1, "shards to read from each split: training, scoring and validation", common=True, least=0)
    terms: SiteTerms = SiteTerms()  # noqa: RUF009  (an immutable default)


@dataclass(frozen=True)
class PrefetchSettings(DataSettings):
    """Settings of `fedgpt2 data prefetch`."""

    first: int = setting(1, "first round whose data to fetch", common=True, least=0)
    rounds: int = setting(8, "number of rounds whose data to fetch", common=True, least=1)
    slots: int = setting(1, "number of slots (miners) whose data to fetch, from slot 0", common=True, least=1)
    held_out: bool = setting(False, "also fetch the held-out data, which a validator needs", common=True)


@dataclass(frozen=True)
class ShowSettings(DataSettings):
    """Settings of `fedgpt2 data show`."""

    text: int = setting(3, "number of sequences whose text is shown", common=True, least=0)
    run_dir: str = setting("", "run whose records to use; empty: a new run of equal miners", flag="run.dir")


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
        "cli.validator:run_with_miners",
        "Train or fine-tune a language model on this machine's CPU or GPUs, and export the best weights.",
        "--data.source my.txt --model.init distilbert/distilgpt2",
        shown=f"{_TRAINING} rounds run.dir device optimizer.lr optimizer.batch data.column data.seq_len data.held_out "
        "run.patience data.sites data.person privacy.epsilon terms.answers data.share base.share validator.share_model "
        "validator.relay",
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
        "cli.miner:run_join",
        "Work for the run that a link names, until it ends: as a friend, or as a site with --data.own.",
        "fedgpt2://KEY@HOST:PORT/SECRET --name Ada",
        "LINK",
        shown="name device run.threads keep data.source data.own data.column data.person terms.code privacy.epsilon "
        "base.allow use_relay",
        brief="Work for the run that a link names, as a friend or as a site.",
    ),
    "plan": Command(
        ForecastSettings(),
        "cli.forecast:run",
        "Estimate the training time for given machines and bandwidths, compared with the fastest machine alone.",
        "--speeds 110000 110000 55000 --down 100 --up 20 --tokens 2.5B",
        shown=f"speeds down up {_TRAINING} data.sites sizes validator.down validator.up validator.mirror json",
        tolerated=TrainConfig(),
        brief="Estimate the training time for given machines and bandwidths.",
    ),
    "promote": Command(
        PromoteSettings(),
        "cli.followers:run_promote",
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
        "cli.stored:run_sample",
        "Print text generated by a run, an export or a published model.",
        '--run.dir runs/default --prompt "The people"',
        brief="Let a model continue a text, or chat with it.",
    ),
    "evaluate": Command(
        EvaluateSettings(),
        "cli.stored:run_evaluate",
        "Measure a model's loss on a data set, its right answers, or its scores on tasks such as HellaSwag.",
        "--model runs/default --answers --data.source test.csv",
        shown="model data.source answers baseline out tokens system only_held_out windows seq_len tasks no_chat limit "
        "json device",
        brief="Measure a model's loss, its right answers or its task scores.",
    ),
    "evidence": Command(
        EvidenceSettings(),
        "cli.followers:run_evidence",
        "Check a follower's evidence that a leader cheats; it needs neither the run nor a network.",
        "runs/default/evidence/round-000012-wrong_step --json",
        "FOLDER",
    ),
    "backup": Command(
        BackupSettings(),
        "cli.stored:run_backup",
        "Copy a run, also while it goes on; a validator can continue it from the copy.",
        "--run.dir runs/default --out backups/monday",
    ),
    "export": Command(
        ExportSettings(),
        "cli.stored:run_export",
        "Write a run's model as a folder that transformers opens.",
        "--run.dir runs/default --out model",
        brief="Write a run's model as a folder that transformers opens.",
    ),
    "data verify": Command(
        VerifySettings(),
        "cli.data:verify",
        "Show the files and licence of a data set, count an epoch, and check the cache.",
        "--data.source sample",
        shown="data.source data.column model.init data.sites data.person terms.answers terms.system pages",
    ),
    "data prefetch": Command(
        PrefetchSettings(),
        "cli.data:prefetch",
        "Fill the cache with the data that miners need in the given rounds.",
        "--rounds 100 --slots 8 --held_out",
    ),
    "data show": Command(
        ShowSettings(),
        "cli.data:show",
        "Show the sequences of a slot (a miner) in a round, and which tokens count in the loss.",
        "3 0 --data.source sample",
        "ROUND SLOT",
    ),
}
