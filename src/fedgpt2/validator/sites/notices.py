"""What the host of a run with sites is told. No I/O."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from fedgpt2.config import ValidatorConfig
from fedgpt2.errors import PeerError
from fedgpt2.protocol.sites import Size
from fedgpt2.reporting.observe.formatting import loss, many, some_of
from fedgpt2.reporting.observe.miner_names import Names
from fedgpt2.run.ledger.site_groups import Group, Site
from fedgpt2.types import Hotkey
from fedgpt2.validator.sites.seats import CODE, Seats

_REPEAT = "press Ctrl-C and repeat your command with"


@dataclass(frozen=True)
class WaitNotices:
    """Says for whom the run waits, and how the host goes on without them."""

    seats: Seats
    names: Names = field(default_factory=Names)
    own: frozenset[Hotkey] = frozenset()  # the site of `train`, without which that command cannot go on
    hostile: int = 0  # of members that share their noise
    new_run: str = ""  # the advice on how to go on from the run's weights

    def missing(self, hotkeys: Sequence[Hotkey]) -> str:
        """Return the line on sites that are not connected."""
        are = "is" if len(hotkeys) == 1 else "are"
        sites = " and ".join(map(self.names.label, hotkeys))
        return f"{sites} {are} not connected, and the run waits{self._advice(hotkeys)}"

    def failed(self, hotkey: Hotkey, failure: PeerError) -> str:
        """Return the line on a site whose answer is of no use."""
        site = self.names.label(hotkey)
        return f"{site} has failed ({failure}), and the run waits until it succeeds{self._advice([hotkey])}"

    def changed(self, hotkey: Hotkey, size: Size) -> str:
        """Return the line on a site whose data is now of this `size`."""
        site = self.names.label(hotkey)
        return (
            f"{site} has changed its data, which now has {many(size.sequences, 'sequence')}; the run waits until it "
            f"is restored; to go on with the new data, {_REPEAT} --data.accept {size.fingerprint[:CODE]}"
        )

    def returned(self, hotkey: Hotkey) -> str:
        """Return the line that ends a site's absence."""
        return f"{self.names.label(hotkey)} is {'connected' if self._is_gathering else 'back'}"

    def recovered(self, hotkey: Hotkey) -> str:
        """Return the line that ends a site's failure."""
        return f"{self.names.label(hotkey)} has succeeded now"

    @property
    def _is_gathering(self) -> bool:
        """Whether the members of a fixed list are still on their way."""
        return self.seats.is_fixed and not self.seats.trained

    def _advice(self, hotkeys: Sequence[Hotkey]) -> str:
        way_on = self.way_on(hotkeys)
        return way_on and f"; {way_on}"

    def way_on(self, hotkeys: Sequence[Hotkey]) -> str:
        """Say how the host goes on without these sites; empty if it cannot."""
        seats = self.seats
        left = seats.count - len(hotkeys)
        if not left or self.own.intersection(hotkeys) or (self._is_gathering and len(hotkeys) > 1):
            return ""
        if seats.is_fixed:
            return self._new_list(left)
        flags = f"--data.sites {left}"
        if named := sorted(seats.dismissed | seats.trained.intersection(hotkeys)):
            flags += f" --data.without {' '.join(hotkey[:CODE] for hotkey in named)}"
        return f"to go on without {'it' if len(hotkeys) == 1 else 'them'}, {_REPEAT} {flags}"

    def _new_list(self, left: int) -> str:
        change = "delete that line from" if left - self.hostile > 1 else "leave out --terms.hostile and"
        new_run = self.new_run if self.seats.trained else "choose another --run.dir"
        return (
            f"if a member is gone for good, all others {change} their --terms.members, and join a new run: "
            f"{_REPEAT} --data.sites {left}, and {new_run}"
        )


def hold_up_line(number: int, missing: Collection[Hotkey], failed: Collection[Hotkey]) -> str:
    """Return the message for `Observer.waiting` while round `number` cannot end without these sites."""
    causes = {"to connect": missing, "to succeed": set(failed).difference(missing)}
    awaited = [f"for {some_of(sorted(sites))} {what}" for what, sites in causes.items() if sites]
    return f"round {number}: waiting {', and '.join(awaited)}"


def vacancy_line(vacant: int, count: int) -> str:
    """Say that `vacant` of the run's `count` seats have no site yet."""
    return f"waiting for {vacant} more of the run's {many(count, 'site')}"


def group_lines(config: ValidatorConfig, group: Group, seq_len: int) -> list[str]:
    """Describe the sites by the sizes that they have declared."""
    lines = [_size_line(site, group) for site in group.sites]
    if not group.schedule:
        lines.append(f"an epoch of all sites has {group.sequences:,} sequences of {seq_len:,} tokens")
    plain = [site.hotkey for site in group.sites if not site.size.conversations]
    if 0 < len(plain) < len(group.sites):
        lines.append(
            f"{some_of(plain)} will train on plain text, and the other sites on questions and answers; if that is "
            "a mistake, such a site names its columns with --data.column QUESTION,ANSWER"
        )
    if not (group.schedule or any(site.held_out for site in group.sites)):
        has_end = config.rounds or config.tokens
        end = "" if has_end else ", and goes on until Ctrl-C; --epochs gives it an end"
        lines.append(f"no site holds rows out, so the run has no validation loss{end}")
    return lines


def _size_line(site: Site, group: Group) -> str:
    size = site.size
    share = size.sequences / group.sequences
    if group.schedule:
        return f"{site.hotkey} declares about {many(size.sequences, size.unit)} ({share:.1%} of all)"
    held_out = f"holds {size.held_out:,} out" if size.held_out else "only trains"
    if site.is_split_unknown:
        held_out = "only trains, because it may have learnt its held-out rows under an earlier version"
    return f"{site.hotkey} declares {many(size.sequences, 'sequence')} ({share:.1%} of each step), and {held_out}"


def new_group_line(config: ValidatorConfig, group: Group, seq_len: int) -> str:
    """Say what a change of the sites or of their data does to the run."""
    end = "when its validation loss stops falling" if config.run.patience else "at Ctrl-C"
    if config.tokens:
        left = max(0, config.tokens - group.tokens)
        epochs = left / (group.sequences * seq_len)
        end = f"at {config.tokens:,} tokens, {left:,} from now, which are {epochs:.3g} epochs of these sites"
    elif config.rounds:
        end = f"after round {config.rounds}"
    return f"after round {group.after}, the epoch and the lowest validation loss begin anew; the run now ends {end}"


def gain_lines(gains: Mapping[Hotkey, tuple[float, float]], names: Names) -> list[str]:
    """State each site's validation loss when it joined, and with the weights that the run keeps."""
    return [
        f"{names.label(hotkey)} had a validation loss of {loss(before)} when it joined, "
        f"and has {loss(after)} with these weights"
        for hotkey, (before, after) in gains.items()
    ]
