"""Begin, inspect and end transactions. The services decide which transactions a caller may access."""

from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.authentication import get_subject
from scalable.api.core.endpoint import Endpoint
from scalable.api.rest.schemas.transactions import (
    BeginTransactionBody,
    TransactionBody,
    TransactionPage,
    TransactionsQuery,
    serialize_transaction,
)
from scalable.api.rest.views.base import EndpointView, parse_body
from scalable.domain.access import Permission
from scalable.domain.errors import (
    TransactionAborted,
    TransactionCommitted,
    TransactionConflict,
    TransactionEpochCommitted,
    TransactionExpired,
    TransactionLimitExceeded,
    TransactionUnknown,
)
from scalable.domain.transactions import parse_transaction_id
from scalable.services import transactions as transaction_service
from scalable.storage.types import TransactionRecord


class TransactionsView(EndpointView):
    tag = "Transactions"
    endpoints = {
        "GET": Endpoint(
            operation_id="listTransactions",
            summary="List the transactions that the caller owns or administers",
            permission=Permission.AUTHENTICATED,
            query=TransactionsQuery,
            responses={200: TransactionPage},
        ),
        "POST": Endpoint(
            operation_id="beginTransaction",
            summary="Begin a transaction",
            permission=Permission.AUTHENTICATED,
            body=BeginTransactionBody,
            body_required=False,
            responses={200: TransactionBody},
            errors=(TransactionLimitExceeded, TransactionEpochCommitted),
        ),
    }

    def get(self, request: Request) -> Response:
        query, subject = self.query(TransactionsQuery), get_subject(request)
        records = transaction_service.list_transactions(
            subject=subject, state=query.state, limit=query.fetch_limit, offset=query.offset
        )
        details = transaction_service.describe(records, subject=subject)
        return Response(query.paginate("transactions", [serialize_transaction(each) for each in details]))

    def post(self, request: Request) -> Response:
        body = parse_body(request, BeginTransactionBody, default=BeginTransactionBody())
        record = transaction_service.begin(
            subject=get_subject(request),
            timeout_seconds=body.timeout_seconds,
            label=body.label,
            epoch=body.epoch,
        )
        return _respond(request, record)


class TransactionView(EndpointView):
    tag = "Transactions"
    endpoints = {
        "GET": Endpoint(
            operation_id="getTransaction",
            summary="Get a transaction's state and the subscriptions that it blocks",
            permission=Permission.AUTHENTICATED,
            responses={200: TransactionBody},
            errors=(TransactionUnknown,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        key = parse_transaction_id(path["transaction_id"])
        return _respond(
            request, transaction_service.get_transaction(subject=get_subject(request), transaction_id=key)
        )


class CommitTransactionView(EndpointView):
    tag = "Transactions"
    endpoints = {
        "POST": Endpoint(
            operation_id="commitTransaction",
            summary="Commit a transaction (safe to retry)",
            permission=Permission.AUTHENTICATED,
            responses={200: TransactionBody},
            errors=(TransactionUnknown, TransactionAborted, TransactionExpired, TransactionConflict),
        ),
    }

    def post(self, request: Request, **path: str) -> Response:
        key = parse_transaction_id(path["transaction_id"])
        return _respond(request, transaction_service.commit(subject=get_subject(request), transaction_id=key))


class AbortTransactionView(EndpointView):
    tag = "Transactions"
    endpoints = {
        "POST": Endpoint(
            operation_id="abortTransaction",
            summary="Abort a transaction (safe to retry)",
            permission=Permission.AUTHENTICATED,
            responses={200: TransactionBody},
            errors=(TransactionUnknown, TransactionCommitted),
        ),
    }

    def post(self, request: Request, **path: str) -> Response:
        key = parse_transaction_id(path["transaction_id"])
        return _respond(request, transaction_service.abort(subject=get_subject(request), transaction_id=key))


def _respond(request: Request, record: TransactionRecord) -> Response:
    (detail,) = transaction_service.describe([record], subject=get_subject(request))
    return Response(serialize_transaction(detail))
