"""Load iroh, open an endpoint, and keep it connected to its relay."""

import asyncio
import ctypes
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from fedgpt2.errors import SetupError

if TYPE_CHECKING:
    import iroh

__all__ = [
    "ALPN",
    "LIMITS",
    "disclosure",
    "endpoint_id",
    "is_online",
    "keep_online",
    "nearest_public_relay",
    "open_endpoint",
    "require_iroh",
    "speed_up_binding",
]

ALPN = b"fedgpt2/1"
LIMITS = "a relay cannot be used through a proxy, with an access token, or with a private certificate authority"
_INSTALL = 'python -m pip install "iroh==1.2.0"'  # as the extra `relay` has it
_ONLINE_SECONDS = 10.0  # in which a relay that can be reached has answered
_QUIC_PORT = 7842  # at which relays tell an endpoint its public address
_CLOSE_SECONDS = 2.0  # for telling the peers


def require_iroh(otherwise: str) -> None:
    """Raise SetupError if iroh is not installed. `otherwise`: how to do without it."""
    if find_spec("iroh") is None:
        raise SetupError(f"a relay needs iroh; install it with: {_INSTALL} (or {otherwise})")


def disclosure(relay: str) -> str:
    """Return what the owner of a machine must be told before an endpoint uses `relay`."""
    return (
        f"connections may pass a third party's relay, {relay}, which sees addresses and volumes but no content, "
        "and a UDP port may be opened in your router"
    )


def endpoint_id(key: bytes) -> str:
    """Return the public key, as hex, of the endpoint with this secret `key` of 32 bytes."""
    import iroh

    return iroh.SecretKey.from_bytes(key).public().to_bytes().hex()


def speed_up_binding() -> None:
    """Let the binding copy what is sent at once. Its loop over single bytes costs a core for 2 MB a second.

    uniffi, which generates the binding, has mended this in 0.32; iroh 1.2.0 was built with 0.31.
    """
    from iroh import iroh_ffi

    def write(builder: Any, value: bytes) -> None:  # noqa: ANN401  (a private class)
        with builder._reserve(len(value)):
            end = ctypes.addressof(builder.rbuf.data.contents) + builder.rbuf.len
            ctypes.memmove(end, value, len(value))

    iroh_ffi._UniffiRustBufferBuilder.write = write  # type: ignore[method-assign]


@asynccontextmanager
async def open_endpoint(relays: Sequence[str], key: bytes | None = None) -> AsyncIterator["iroh.Endpoint"]:
    """Yield an endpoint that uses one of `relays`, and publishes nothing in a name service. Raises SetupError.

    `key`: the secret key of an endpoint that accepts connections; without it, the endpoint only opens them.
    """
    import iroh

    speed_up_binding()
    try:
        options = iroh.EndpointOptions(
            preset=iroh.preset_minimal(),
            relay_mode=iroh.RelayMode.custom_from_urls([*relays]),
            secret_key=key,
            alpns=[ALPN] if key else [],
        )
        endpoint = await iroh.Endpoint.bind(options)
    except iroh.IrohError as error:
        raise SetupError(f"cannot use the relay {relays[0]}: {error.message()}") from error
    try:
        yield endpoint
    finally:
        with suppress(TimeoutError):
            await asyncio.wait_for(endpoint.close(), _CLOSE_SECONDS)


async def nearest_public_relay() -> str:
    """Return the URL of the free relay of iroh's makers that responds fastest; empty if none responds."""
    import iroh

    urls = sorted(iroh.RelayMode.default_mode().relay_map().urls())
    async with open_endpoint(urls) as endpoint:
        await is_online(endpoint)
        return endpoint.addr().relay_url() or ""


async def is_online(endpoint: "iroh.Endpoint") -> bool:
    """Whether the endpoint is connected to a relay, or gets there within ten seconds."""
    try:
        await asyncio.wait_for(endpoint.online(), _ONLINE_SECONDS)
    except TimeoutError:
        return False
    return True


async def keep_online(endpoint: "iroh.Endpoint", url: str, say: Callable[[str], None]) -> None:
    """Say when the relay at `url` is lost and back, until cancelled. Meanwhile, make the endpoint try it anew.

    By itself, an endpoint can stay cut off for hours (iroh's issue 4476).
    """
    import iroh

    was_online = True
    while True:
        online = await is_online(endpoint)
        if online and not was_online:
            say(f"the relay {url} is reached again")
        elif was_online and not online:
            say(
                f"the relay {url} cannot be reached, so nobody can connect through it; trying again. "
                f"If that lasts, check this machine's internet connection and the relay's URL; {LIMITS}"
            )
        was_online = online
        if online:
            await asyncio.sleep(_ONLINE_SECONDS)
        else:
            await endpoint.remove_relay(url)
            await endpoint.insert_relay(iroh.RelayConfig(url=url, quic_port=_QUIC_PORT))
