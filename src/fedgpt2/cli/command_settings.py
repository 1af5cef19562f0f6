"""The flags of the commands that have no settings in `config` or `tools.settings`."""

from dataclasses import dataclass

from fedgpt2.config import (
    Dashboard,
    Data,
    DataSource,
    Log,
    Model,
    Privacy,
    SimulationConfig,
    SiteTerms,
    Wallet,
    setting,
)
from fedgpt2.setting_fields import LARGEST_SEED, auto, part_of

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
    name: str = setting("", "print a line for --terms.members, with this name before the key", common=True)
    own: str = setting(
        "", "take the key that `train` and `join` give the site with this data", common=True, flag="data.own"
    )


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
    question: str = setting("", "each of the --prompts, with its columns in braces", flag="data.question")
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
class BudgetsSettings:
    """Settings of `fedgpt2 data budgets`."""

    json: bool = setting(False, "print the list as JSON", common=True)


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
