"""Settings of the data set: where it is, how it is read, and how it is divided among the miners."""

from dataclasses import KW_ONLY, dataclass, fields
from typing import Self

from fedgpt2.config.column_text import Placeholder, parts_of
from fedgpt2.errors import UsageError
from fedgpt2.setting_fields import Settings, auto, part_of, setting

# values of `--data.held_out`
NO_FILES = "none"
OFF = "off"
NO_PERSON = "none"  # of `--data.person`


@dataclass(frozen=True)
class DataSource(Settings):
    """Where the training text comes from and where it is cached."""

    source: str = setting(
        "refinedweb",
        "data set: refinedweb, sample, a file, folder or glob, or hf://datasets/OWNER/NAME",
        common=True,
        note="data.md lists the formats.",
    )
    revision: str = setting(
        "", "commit of the Hugging Face dataset; empty: a fixed one for refinedweb, else the newest"
    )
    column: str = setting("", "column or key with the text, or QUESTION,ANSWER; empty: detect it")
    cache: str = setting("~/.cache/fedgpt2", "cache folder for prepared and tokenised data")
    cache_gb: float = setting(20.0, "size limit of the cache, in GB; least recently used files are deleted", least=0.1)
    _: KW_ONLY
    question: str = setting(
        "",
        r"the user's message, with columns in braces, such as '{question}\n{choices:letters}'",
        note="It goes with `--data.answer`, in place of `--data.column`. See conversations.md.",
    )
    answer: str = setting("", "the answer to learn, with columns in braces, such as '{answers.text[0]}'")
    format: str = setting(
        "", "file format: text, jsonl, json, csv, tsv, xlsx, parquet, arrow or tokens; empty: detect it"
    )
    encoding: str = setting("", "encoding of files that are not UTF-8 and have no byte order mark, such as cp1252")
    sheet: str = setting("", "sheets of a workbook to read, such as Data or May,June; empty: its visible tables")
    roles: str = setting("", "what unknown roles in conversations mean, such as support=assistant,client=user")
    held_out: str = setting(
        "",
        "validation files; empty: detect them by name; none: split the data; off: train on all",
        note="A sheet, or a file, folder or glob, inside `--data.source` or elsewhere. See data.md.",
    )
    kept_rows: str = setting(
        "",
        "a copy of a run's folder kept-rows, whose records are read in place of the same files",
        note="A run uses its own without this flag. See kept-records.md.",
    )
    person: str = setting(
        "",
        "at a protected site: the column with the id of each record's person, or none",
        note="All records of a person are then protected as one. See privacy.md.",
    )
    record: str = setting(
        "",
        "at a protected site: each line or paragraph of a text file is a record; empty: the file",
        note="See privacy.md.",
    )

    def __post_init__(self) -> None:
        """Raise UsageError if `roles`, `question` or `answer` has another form, or `column` is given too."""
        super().__post_init__()
        if not all(name and role for name, role in self.role_names.items()):
            raise UsageError(f"--data.roles {self.roles}: write pairs such as support=assistant,client=user")
        if self.record not in ("", "line", "paragraph"):
            raise UsageError(f"--data.record {self.record}: write line or paragraph, or leave it out")
        if any(self.wordings) and self.column:
            raise UsageError("--data.question and --data.answer take the place of --data.column; leave that out")

    @property
    def wordings(self) -> tuple[list[str | Placeholder], list[str | Placeholder]]:
        """The parts of `question` and of `answer`."""
        return parts_of(self.question, "--data.question"), parts_of(self.answer, "--data.answer")

    @property
    def has_wording(self) -> bool:
        """Whether `question` or `answer` says how a record is read."""
        return bool(self.question or self.answer)

    @property
    def wanted(self) -> str:
        """The columns that `column`, `question` and `answer` name, between commas; empty if they are to be detected."""
        paths = (part.path for parts in self.wordings for part in parts if isinstance(part, Placeholder))
        return self.column or ",".join(paths)

    @property
    def person_column(self) -> str:
        """The column that `person` names; empty if each record is protected by itself."""
        return "" if self.person.lower() == NO_PERSON else self.person

    @property
    def role_names(self) -> dict[str, str]:
        """`roles` as a mapping from the name in a file, in lower case, to the role."""
        pairs = (pair.partition("=") for pair in self.roles.split(",") if pair.strip())
        return {name.strip().lower(): role.strip() for name, _, role in pairs}


OF_MACHINE = ("cache", "cache_gb", "kept_rows")  # the fields of `DataSource` that no other machine needs
OF_COLUMNS = ("column", "question", "answer")  # those that say which columns are read
READING = tuple(each.name for each in fields(DataSource) if each.name not in OF_MACHINE)


@dataclass(frozen=True)
class MinerSource(DataSource):
    """Where a miner finds the run's training text, or the data that it has as a site."""

    _: KW_ONLY
    own: str = setting(
        "",
        "train on this file, folder or glob of your own, as a site of a run with --data.sites",
        common=True,
        note="The files are not sent, and `--privacy.epsilon` protects their rows. See sites.md.",
    )

    @classmethod
    def of(cls, data: DataSource) -> Self:
        """Return the settings of a miner that reads the same data set as `data`, and is no site."""
        return cls(**vars(part_of(data, DataSource)))


@dataclass(frozen=True)
class Data(DataSource):
    """Training text and how it is split among the miners."""

    seq_len: int = setting(
        auto(0),
        "sequence length in tokens; 0: chosen from the data set, context length and memory",
        note="See data.md.",
        least=0,
    )
    windows: int = setting(
        auto(8),
        "sequences per miner and round; auto or 0: chosen from each miner's speed",
        least=0,
    )
    span: int = setting(
        0,
        "rounds for which a minimal miner keeps its shards; 0: automatic",
        note="It applies while a miner reads the data by slots. See write-a-miner.md.",
        least=0,
    )
    max_slots: int = setting(
        16, "maximum number of miners in a round; each occupies one numbered slot", least=1, most=2**20
    )
    lease: int = setting(100, "rounds after which an absent miner's slot is free for another miner", least=1)
    max_pages: int = setting(
        auto(8),
        "maximum shards per round of a minimal miner; auto or 0: as needed",
        note="It applies while a miner reads the data by slots. See write-a-miner.md.",
        least=0,
        most=4096,
    )
    share: bool = setting(
        False,
        "send training sequences to machines that have no copy of the data set",
        note="See threats.md.",
    )
    trial_share: float = setting(
        auto(0.0),
        "fraction of the slots that rotates among waiting miners; 0: miners keep their slots",
        note="Above 0, `--data.lease` has no effect. See subnet.md.",
        least=0,
        most=0.5,
    )
    _: KW_ONLY
    longest: int = setting(
        0,
        "tokens at which unusually long conversations are cut; 0: automatic, or --data.seq_len",
        note="It has no effect on plain text, or with sites. See data.md.",
        least=0,
    )
    loss: str = setting(
        auto("assistant"),
        "tokens of a conversation that count in the loss: assistant (its answers) or all",
        note="With `assistant`, a miner that cannot apply loss masks is left out. See conversations.md.",
    )
    sites: int = setting(
        0,
        "number of sites that each train on data of their own; 0: all machines use --data.source",
        note="With `train`, this machine is one of them. See sites.md.",
        least=0,
        most=1024,
    )
    without: tuple[str, ...] = setting((), "go on without these sites, each named by the beginning of its hotkey")
    accept: tuple[str, ...] = setting((), "go on with the changed data of sites, named by codes that the run prints")

    @property
    def widest(self) -> int:
        """The most tokens that a model reads of one sequence, which decide on the memory; 0: the model's usual ones."""
        return max(self.seq_len, self.longest) if self.seq_len else 0

    def __post_init__(self) -> None:
        """Raise UsageError for an unknown loss."""
        super().__post_init__()
        if self.loss not in ("assistant", "all"):
            raise UsageError(f"--data.loss {self.loss}: one of assistant, all")
