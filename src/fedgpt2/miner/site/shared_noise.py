"""What a site's owner must have said before it shares its noise with others, and what they are told of that."""

from fedgpt2.config import MinerConfig
from fedgpt2.data.sites.members import absence, read_members
from fedgpt2.errors import Reason, Refused, printable
from fedgpt2.protocol.public_detail import PublicDetail
from fedgpt2.protocol.sites import Terms


def own_name(config: MinerConfig, hotkey: str) -> str:
    """Return the `--name` of a site, or else that of its line among the members. Blocking. Raises UsageError."""
    file = config.terms.members
    members = read_members(file) if file else {hotkey: ""}
    if hotkey not in members:
        raise absence(config.name, hotkey)
    return config.name or members[hotkey]


def check_members(terms: Terms, config: MinerConfig) -> None:
    """Raise Refused if the `terms` ask for more trust than the owner has stated. Blocking. Also raises UsageError."""
    if terms.hostile is None:
        return
    feared = config.terms.most_hostile
    if feared is None:
        raise _refusal(
            f"the run's {len(terms.members)} members share their noise, which protects you only if at most "
            f"{terms.hostile} of them work against the others; to agree, get each owner's line from that owner, and "
            f"add --terms.hostile {terms.hostile} --terms.members FILE"
        )
    if terms.hostile < feared:
        raise _refusal(f"the run has --terms.hostile {terms.hostile}, and you have {feared}; ask the host to raise it")
    file = config.terms.members
    own, shown = read_members(file), dict(terms.members)
    # No whole key is printed, since an owner who copies one from the host's terms would trust the host.
    differences = {
        "lacks": [f"{own[key]} ({key[:8]})" for key in own if key not in shown],
        "also has": [f"{printable(shown[key])} ({key[:8]})" for key in shown if key not in own],
    }
    if found := [f"{verb} {', '.join(names)}" for verb, names in differences.items() if names]:
        raise _refusal(
            f"beside {file}, the host's list of members {', and '.join(found)}; ask these owners for their lines, "
            "and take no key from the host"
        )


def _refusal(detail: str) -> Refused:
    return Refused(Reason.WRONG_MANIFEST, detail, public=PublicDetail.OTHER_MEMBERS)
