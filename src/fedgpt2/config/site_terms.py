"""Settings of the terms of a run with sites: those that its host sets, and those to which a site agrees."""

import re
from dataclasses import dataclass

from fedgpt2.errors import UsageError
from fedgpt2.setting_fields import Settings, setting


@dataclass(frozen=True)
class SiteTerms(Settings):
    """The task on which a host's sites must agree."""

    system: str = setting("", "with --data.sites: the system message of all conversations", note="See sites.md.")
    answers: str = setting(
        "", "with --data.sites: a text file with the allowed answers, one in each line", note="See sites.md."
    )
    task: str = setting("", "with --data.sites: a sentence that tells the sites what the model is to learn")
    persons: bool = setting(False, "with --data.sites: demand that each site protects persons, by --data.person")


@dataclass(frozen=True)
class AgreedTerms(Settings):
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
