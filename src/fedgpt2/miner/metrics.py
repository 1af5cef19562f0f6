"""Count what a miner does, and serve the counts to Prometheus (`--metrics.port`)."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from aiohttp import web
from prometheus_client import CONTENT_TYPE_LATEST, CollectorRegistry, Counter, Gauge, generate_latest

from fedgpt2.config import Metrics
from fedgpt2.miner.job import JobResult
from fedgpt2.network.link.http_server import Server
from fedgpt2.protocol.messages import Receipt

_STATUSES = ("admitted", "refused", "failed")  # others count as `other`, else a validator could create any number


class MinerMetrics:
    """The counts of one miner since its start."""

    def __init__(self) -> None:
        registry = self.registry = CollectorRegistry()
        self._orders = Counter(
            "fedgpt2_miner_orders", "Finished orders, by result: answered, or the reason", ["result"], registry=registry
        )
        self._seconds = Counter("fedgpt2_miner_computing_seconds", "Time spent on gradients", registry=registry)
        self._tokens = Counter("fedgpt2_miner_tokens", "Tokens of all gradients", registry=registry)
        self._bytes = Counter("fedgpt2_miner_answer_bytes", "Bytes of all encoded gradients", registry=registry)
        self._receipts = Counter(
            "fedgpt2_miner_receipts", "Receipts of validators, by result", ["status"], registry=registry
        )
        self._loss = Gauge("fedgpt2_miner_loss", "Loss on the last batch, in nats per token", registry=registry)

    def count_result(self, result: JobResult) -> None:
        """Count a finished order."""
        made, failure = result.contribution, result.failure
        self._orders.labels(failure.reason.value if failure else "answered").inc()
        if made is not None:
            self._seconds.inc(made.seconds)
            self._tokens.inc(made.tokens)
            self._bytes.inc(made.blob.length)
            self._loss.set(made.claimed_loss)

    def count_receipt(self, receipt: Receipt) -> None:
        """Count a receipt."""
        self._receipts.labels(receipt.status if receipt.status in _STATUSES else "other").inc()

    @asynccontextmanager
    async def served(self, config: Metrics) -> AsyncIterator[None]:
        """Serve the counts at /metrics, unless the port is 0. Raises PortInUseError or SetupError."""
        if not config.port:
            yield
            return
        app = web.Application()
        app.router.add_get("/metrics", self._respond)
        server = Server(app, config.host, config.port, "--metrics.port")
        await server.start()
        try:
            yield
        finally:
            await server.stop()

    async def _respond(self, _request: web.Request) -> web.Response:
        return web.Response(body=generate_latest(self.registry), headers={"Content-Type": CONTENT_TYPE_LATEST})
