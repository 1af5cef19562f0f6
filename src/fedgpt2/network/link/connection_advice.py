"""Say why a miner probably cannot connect to its validator, and what helps."""

import socket
import ssl

from fedgpt2.config.network import is_loopback
from fedgpt2.errors import NetworkError, PeerError, Reason
from fedgpt2.network.link.own_addresses import is_nearby, is_private
from fedgpt2.network.link.relay import LIMITS

_NEW_LINK = "ask the host for a new link"
_ANY_NETWORK = "ask the host for a link that works from any network (made with --relay public)"
_GATEWAY_FAILS = ("502", "503", "504")
_REFUSALS = {
    Reason.WRONG_RECEIVER: (
        f"a run with another key listens there; wait if the host is running something else, and otherwise {_NEW_LINK}"
    ),
    Reason.FORWARDED: "the connection passes a proxy, which the host must allow with --validator.proxies",
    Reason.STALE_REQUEST: "the clocks of the two machines differ too much; set both by the network's time",
    Reason.BAD_SIGNATURE: "the request was changed on the way; a proxy there must pass the headers X-Bittensor-* as is",
}


class NotAValidatorError(NetworkError):
    """Another HTTP server has responded in the validator's place."""

    def __init__(self, status: str) -> None:
        super().__init__(Reason.UNREACHABLE, f"status {status}, not from a validator")
        self.status = status


def why_not_connected(error: PeerError | OSError, host: str) -> str:
    """Return the likely cause of a failure to connect to `host`, with a remedy."""
    if isinstance(error, NotAValidatorError):
        if error.status in _GATEWAY_FAILS:
            return f"the proxy there does not reach the run (status {error.status}); the host must start or resume it"
        return (
            f"{error.detail}: another program has that address, or a proxy does not pass the upgrade (docs/deploy.md); "
            f"if the host cannot mend that, {_ANY_NETWORK}"
        )
    if isinstance(error, PeerError) and not isinstance(error, NetworkError):
        return _REFUSALS.get(error.reason, error.detail)
    if isinstance(error, socket.gaierror):
        return f"the name {host} is unknown; check this machine's internet connection, or {_NEW_LINK} with an address"
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"the proxy's certificate is not trusted ({error.verify_message}); SSL_CERT_FILE names its authority"
    if isinstance(error, ssl.SSLError):
        return f"that port does not speak TLS; {_NEW_LINK}, whose address has no https://"
    if is_private(host) and not (is_loopback(host) or is_nearby(host)):
        return f"{host} is a private address, which works only in the host's own network; {_ANY_NETWORK}"
    return _why_silent(error, host)


def why_not_relayed(error: PeerError | OSError, url: str, *, has_relay: bool) -> str:
    """The same for a connection through the relay at `url`. `has_relay`: whether that has answered."""
    if isinstance(error, PeerError) and not isinstance(error, NetworkError):
        return _REFUSALS.get(error.reason, error.detail)
    if not has_relay:
        return (
            f"neither the link's address nor the relay {url} responds; check this machine's internet connection, "
            f"or ask the host for a link with another relay; {LIMITS}"
        )
    return f"the run does not respond at its relay; it may be paused or offline, and if it is not, {_NEW_LINK}"


def _why_silent(error: PeerError | OSError, host: str) -> str:
    if isinstance(error, ConnectionRefusedError):
        moved = "the link works only on the host's own machine" if is_loopback(host) else "its address has changed"
        return f"no run listens there at present; if the host's is running, {moved}, so {_NEW_LINK}"
    if isinstance(error, ConnectionError) or (isinstance(error, NetworkError) and error.reason is Reason.CUT_OFF):
        return "the connection was closed at once; a tunnel does that until the host starts or resumes the run"
    seen = error.detail if isinstance(error, PeerError) else error.strerror or str(error)
    barrier = "its firewall blocks the port" if is_private(host) else "its router does not forward the port"
    return f"{seen}: the host's machine is off or has a new address, or {barrier}; if that lasts, {_ANY_NETWORK}"
