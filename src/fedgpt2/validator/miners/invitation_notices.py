"""What a host is told about its links: where they work, and which of them no longer do. No I/O."""

from collections.abc import Sequence
from pathlib import Path

from fedgpt2.network.link.own_addresses import Interface, is_private
from fedgpt2.reporting.observe.formatting import some_of
from fedgpt2.run.invitations import Invitation, Invitations
from fedgpt2.terminal import shell_command


def invite_command(run_dir: str | Path, *, text: bool = False, own_copy: bool = False) -> str:
    """Return the command for the links to the run in `run_dir`; further flags may follow it.

    To make a link to a run that does not share its data set, it needs the flag `text` or `own_copy`.
    """
    return shell_command("fedgpt2 invite", {"--run.dir": run_dir, "--text": text, "--own_copy": own_copy})


def reach_line(place: str, others: Sequence[Interface], invite: str) -> str | None:
    """Return what to know of a link without a relay, if its `place` is a private address.

    `others`: this machine's interfaces. `invite`: the command that makes a link to this run.
    """
    host, _, port = place.partition("/")[0].rpartition(":")
    if not is_private(host.strip("[]")):
        return None
    line = (
        f"{host} is a private address, so this link works only in your own network; for friends elsewhere, "
        f"use --validator.relay public, or enter now: {invite} --relay public"
    )
    further = [f"{each.address.ip}:{port} ({each.name})" for each in others if str(each.address.ip) != host]
    return f"{line}\nfor your other networks, invite takes --address {' or '.join(further)}" if further else line


def dead_links_line(before: Invitations, now: Invitations, invite: str) -> str | None:
    """Return which links of `before` no longer work `now`, why, and what helps; None if all do."""
    links = before.handed_out()
    resend = f"send the new links that this shows: {invite} --list"
    if links and before.hotkey != now.hotkey:
        return (
            f"{_named(links)}: the hotkey was {before.hotkey}, and is now another; "
            f"start again with its wallet (--wallet.path, --wallet.name and --wallet.hotkey), or {resend}"
        )
    relayed = [each for each in links if before.relay and each.number > before.relay.after]
    has_lost_relay = before.relay and not (now.relay and now.relay.url == before.relay.url)
    listened = before.listening
    stranded = [each for each in links if has_lost_relay or each not in relayed]
    if stranded and listened not in ("", now.listening):
        if now.listening in before.listened:
            back = f"the run is back at {now.listening}, so links with that address work again"
            return f"{back}; if friends have links with {listened}, {resend}"
        is_forwarded = any((each.place or before.place) != listened for each in stranded)
        forward = "let your router or tunnel forward there, or " if is_forwarded else ""
        return f"{_named(stranded)}: the run has moved from {listened} to {now.listening}; {forward}{resend}"
    if has_lost_relay and links and before.relay:
        return f"{_named(links)} through the relay {before.relay.url}; for friends in other networks, {resend}"
    return None


def _named(links: Sequence[Invitation]) -> str:
    names = some_of([f"{each.number} ({each.note})" if each.note else str(each.number) for each in links])
    return f"link {names} no longer works" if len(links) == 1 else f"the links {names} no longer work"
