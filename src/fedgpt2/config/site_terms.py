"""Settings of the terms of a run with sites: those that its host sets, and those to which a site agrees."""

import re
from dataclasses import dataclass

from fedgpt2.errors import UsageError
from fedgpt2.setting_fields import Settings, setting

ALL = "all"


@dataclass(frozen=True, kw_only=True)
class SharedNoise(Settings):
    """Whom the owners of sites trust. The host and each other site state it for themselves."""

    hostile: str = setting(
        ALL,
        "sites share their noise, if at most so many members, the host included, are hostile",
        note="Every site gives it, with `--terms.members`. With `all`, each adds the whole noise. See sites.md.",
        numeric=True,
    )
    members: str = setting(
        "",
        "with --terms.hostile: a text file with the name and key of each site, from its owner",
        note="`fedgpt2 key --data.own FILE --name NAME` prints a site's line.",
    )

    def __post_init__(self) -> None:
        """Raise UsageError unless `hostile` is a whole number or all."""
        super().__post_init__()
        if not re.fullmatch(f"[0-9]{{1,6}}|{ALL}", self.hostile):
            raise UsageError(f"--terms.hostile {self.hostile}: a number of members, such as 1, or {ALL}")

    @property
    def most_hostile(self) -> int | None:
        """`hostile` as a number; None if the sites trust nobody."""
        return None if self.hostile == ALL else int(self.hostile)


@dataclass(frozen=True)
class SiteTerms(SharedNoise):
    """The task on which a host's sites must agree."""

    system: str = setting("", "with --data.sites: the system message of all conversations", note="See sites.md.")
    answers: str = setting(
        "", "with --data.sites: a text file with the allowed answers, one in each line", note="See sites.md."
    )
    task: str = setting("", "with --data.sites: a sentence that tells the sites what the model is to learn")
    persons: bool = setting(False, "with --data.sites: demand that each site protects persons, by --data.person")


@dataclass(frozen=True)
class AgreedTerms(SharedNoise):
    """The terms to which a site's owner has agreed."""

    code: str = setting(
        "",
        "as a site, work only under the terms with this code, which `fedgpt2 doctor join` prints",
        note="`join` in a terminal asks in its place; any other site needs it. See sites.md.",
    )

    def __post_init__(self) -> None:
        """Raise UsageError unless `code` has the form of one."""
        super().__post_init__()
        if self.code and not re.fullmatch("[0-9a-f]{16}", self.digits):
            raise UsageError(f"--terms.code {self.code}: give all 16 digits, as in 1f0c-92ab-77d3-04e1")

    @property
    def digits(self) -> str:
        """`code` without its hyphens."""
        return self.code.lower().replace("-", "")
