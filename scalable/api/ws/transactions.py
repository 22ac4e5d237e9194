"""Begin and end transactions without the cost of an HTTP request. A transaction outlives its socket."""

import asyncio

from scalable.api.core.errors import internal_error
from scalable.api.ws.core.concurrency import MAX_CONCURRENT_CALLS
from scalable.api.ws.core.consumer import DataSocket
from scalable.domain.access import Permission
from scalable.domain.errors import ScalableError
from scalable.domain.transactions import parse_transaction_id
from scalable.node.runtime import node
from scalable.services.transactions import lifecycle
from scalable.storage.transactions import TransactionRecord
from scalable.wire.frames import (
    BeginTransaction,
    EndTransaction,
    Frame,
    Hello,
    TransactionClientFrame,
    TransactionStatus,
    decoder,
)


class TransactionSocket(DataSocket):
    """Runs requests concurrently, and stops reading while too many are in progress."""

    permission = Permission.AUTHENTICATED
    frames = decoder(TransactionClientFrame)

    def __init__(self) -> None:
        super().__init__()
        self._slots = asyncio.Semaphore(MAX_CONCURRENT_CALLS)

    def parse_path(self) -> None:
        """Do nothing, because the path has no parameters."""

    async def opened(self, hello: Hello) -> None:
        self.welcome()

    async def frame_received(self, frame: Frame) -> None:
        if isinstance(frame, BeginTransaction | EndTransaction):
            await self._slots.acquire()
            self.spawn(self._respond(frame))

    async def _respond(self, request: BeginTransaction | EndTransaction) -> None:
        try:
            record = await node.call(self._execute, request)
        except Exception as error:
            known = error if isinstance(error, ScalableError) else internal_error(error)
            self.send_error(known, request_id=request.request_id)
        else:
            self.push(
                TransactionStatus(
                    request_id=request.request_id,
                    transaction_id=str(record.transaction_id),
                    state=record.state,
                    timeout_seconds=(record.expires_at - record.started_at).total_seconds(),
                    attempt=record.attempt,
                )
            )
        finally:
            self._slots.release()

    def _execute(self, request: BeginTransaction | EndTransaction) -> TransactionRecord:
        if isinstance(request, BeginTransaction):
            return lifecycle.begin(
                subject=self.subject,
                timeout_seconds=request.timeout_seconds,
                label=request.label,
                epoch=request.epoch,
                attempt_key=request.attempt_key,
            )
        end = lifecycle.commit if request.commit else lifecycle.abort
        return end(subject=self.subject, transaction_id=parse_transaction_id(request.transaction_id))
