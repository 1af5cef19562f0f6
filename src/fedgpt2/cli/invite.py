"""`fedgpt2 invite`: make, list and withdraw the links to a run, also while it goes on."""

import asyncio
import sys
from contextlib import closing
from pathlib import Path

from fedgpt2.config import path_of
from fedgpt2.config.network import InviteSettings
from fedgpt2.errors import SetupError, UsageError
from fedgpt2.network.link.validator_address import checked_place
from fedgpt2.reporting.observe.formatting import many
from fedgpt2.run.invitations import FILE, Invitation, Invitations, changing, read_invitations
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.terminal import escaped
from fedgpt2.validator.miners.invitation_notices import dead_links_line, invite_command, reach_line
from fedgpt2.validator.miners.relay import checked_relay, relay_for


def run(settings: InviteSettings) -> int:
    """Print the command with which a machine joins, and nothing else, on standard output. Raises UsageError."""
    folder = _run_with_invitations(settings.run_dir)
    # A running host acts on each change at once, so nothing is stored before all flags are checked.
    relay = checked_relay(settings.relay, "--relay")
    makes_link = not (settings.withdraw or settings.list or relay == "off")
    invitations = read_invitations(folder)
    if makes_link:
        _check_link(invitations, settings)
    if not set(settings.withdraw) <= {str(each.number) for each in invitations.links}:
        raise UsageError(f"--withdraw takes the numbers of links, which {invite_command(folder)} --list shows")

    if relay:
        _set_relay(folder, relay, _repeated(folder, settings))
    if settings.withdraw:
        _withdraw(folder, settings.withdraw)
    if settings.list:
        _list(folder)
    if makes_link:
        _make(folder, settings)
    return 0


def _run_with_invitations(run_dir: str) -> Path:
    """Return the run in `run_dir` or, in a folder of runs, the one with invitations that has trained last."""
    folder = path_of("--run.dir", run_dir)
    if (folder / FILE).is_file():
        return folder
    runs = [file.parent for file in folder.glob(f"*/{FILE}")]
    if not runs:
        starts = "fedgpt2 train, or a validator with --validator.port 8089 --validator.invite"
        raise UsageError(f"no run in {folder} takes invitations; name one with --run.dir, or start one: {starts}")
    latest = max(runs, key=lambda each: max(file.stat().st_mtime for file in each.glob("*.json*")))
    if len(runs) > 1:
        _say(f"using {latest}, the run in {folder} that trained last")
    return latest


def _repeated(folder: Path, settings: InviteSettings) -> str:
    """Return the command that makes another link with the same choice about the data set."""
    return invite_command(folder, text=settings.text, own_copy=settings.own_copy)


def _set_relay(folder: Path, setting: str, again: str) -> None:
    before = read_invitations(folder)
    relay = asyncio.run(relay_for(setting, before, _say, again))
    if setting != (relay.setting if relay else "off"):
        raise SetupError(f"--relay {setting} has failed, so the run's links are unchanged")
    with changing(folder) as invitations:
        invitations.use_relay(relay)
    if line := dead_links_line(before, invitations, invite_command(folder)):
        _say(line)


def _check_link(invitations: Invitations, settings: InviteSettings) -> None:
    """Raise UsageError unless the `settings` describe a link that can work."""
    if settings.address:
        checked_place(settings.address, "--address")
    if invitations.has_sites and (settings.text or settings.own_copy):
        flag = "--text" if settings.text else "--own_copy"
        raise UsageError(f"{flag} does not work in a run with sites, each of which keeps its own data; leave it out")
    if settings.text and settings.own_copy:
        raise UsageError("--text sends the data set, and --own_copy does not: leave one out")
    if invitations.private_text and not (invitations.shares_text or settings.text or settings.own_copy):
        raise UsageError("miners need your data set: --text sends it to them; --own_copy says that they have it")


def _make(folder: Path, settings: InviteSettings) -> None:
    place = settings.address and checked_place(settings.address, "--address")
    text = settings.text if settings.text or settings.own_copy else None
    with changing(folder) as invitations:
        made = invitations.add(settings.people, place=place, text=text, note=settings.note)
    print(invitations.command(made))
    if invitations.private_text and not invitations.gives_text(made):
        _say("on that machine, --data.source must name a copy of the data set")
    again = _repeated(folder, settings)
    if not invitations.relay and (line := reach_line(made.place or invitations.place, (), again)):
        _say(line)
    _say(f"{_described(invitations, made)}; {invite_command(folder)} --withdraw {made.number} ends it")


def _withdraw(folder: Path, numbers: tuple[str, ...]) -> None:
    with changing(folder) as invitations:
        known = {str(each.number): each for each in invitations.links}
        for number in numbers:
            known[number].withdrawn = True
    for number in numbers:
        _say(f"link {number} is withdrawn, and with it {many(len(known[number].miners), 'miner')}")


def _list(folder: Path) -> None:
    invitations = read_invitations(folder)
    with closing(Ledger(folder / "ledger.sqlite", reading=True)) as ledger:
        names = ledger.names()
    for each in invitations.links:
        print(escaped(_described(invitations, each)))
        if each in invitations.handed_out():  # its miners may need it again, with a new address
            print(f"  {invitations.command(each)}")
        for miner in each.miners:
            print(f"  used by {miner} {names.get(miner, '')}".rstrip())


def _described(invitations: Invitations, link: Invitation) -> str:
    note = f" ({link.note})" if link.note else ""
    use = "withdrawn" if link.withdrawn else f"used by {len(link.miners)} of {many(link.people, 'miner')}"
    text = "with the data set" if invitations.gives_text(link) else "without the data set"
    return f"link {link.number}{note}: {use}, {text}"


def _say(line: str) -> None:
    print(escaped(line), file=sys.stderr)
