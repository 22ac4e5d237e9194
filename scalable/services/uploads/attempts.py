"""Store an upload's messages in order, from where its previous attempt has stopped.

Each transaction stores some messages together with the upload's position. The position does not depend on the
layout, so a split between two attempts causes no duplicates, even of messages without a key.
"""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from time import time_ns

from django.db import transaction
from msgspec.structs import replace

from scalable.domain.access import Subject
from scalable.domain.errors import SchemaNotFound, TopicDeleted, UploadChanged, UploadStopped
from scalable.domain.names import TopicName
from scalable.domain.schemas import SchemaVersion
from scalable.metadata import uploads
from scalable.metadata.uploads import UploadOrigin, UploadRecord
from scalable.services import idempotency, quotas
from scalable.services.messages import appends
from scalable.services.messages.publish import NewMessage, Published, publish
from scalable.services.schemas import registry
from scalable.services.uploads.checker import CheckedMessage
from scalable.services.uploads.files import UploadedFile
from scalable.services.uploads.schemas import SchemaPlan
from scalable.storage.types import AppendRequest, AppendResult
from scalable.wire.records.header import NO_ATTRIBUTES, BatchAttributes


def find_schema(name: TopicName, record: UploadRecord, file: UploadedFile) -> SchemaVersion | None:
    """Return the version that encodes the values: that of the upload's start, or else the latest."""
    if record.file_digest == file.digest:
        version = record.schema_version
        return None if version is None else registry.get_schema(topic=name, version=version)

    with suppress(SchemaNotFound):
        return registry.get_schema(topic=name)
    return None


class Attempt:
    """One request of an upload. Creating it stops the previous one. Raises Throttled."""

    def __init__(self, *, name: TopicName, incarnation: int, upload_id: str, subject: Subject) -> None:
        self._name = name
        self._incarnation = incarnation
        self._subject = subject
        self._attributes: dict[int | None, BatchAttributes] = {None: NO_ATTRIBUTES}

        role = subject.role
        idempotency.admit_key(role)
        self._token, self.record = uploads.take_over(role=role, incarnation=incarnation, upload_id=upload_id)

    def find_schema(self, file: UploadedFile) -> SchemaVersion | None:
        """Return the version that encodes the values. Raises UploadChanged."""
        if self.record.stored and self.record.file_digest != file.digest:
            raise UploadChanged(
                problem=f"This upload has stored {self.record.stored:,} messages of another file, "
                f"or with other parameters. It stopped before line {self.record.next_line}"
            )
        return find_schema(self._name, self.record, file)

    def begin(self, file: UploadedFile, latest: SchemaVersion | None, plan: SchemaPlan) -> None:
        """Record the checked file, and add its schemas. Raises UploadStopped or the registry's errors."""
        if not self.record.stored:
            version = latest.version if latest else None
            origin = UploadOrigin(
                file.content_digest, file.size_bytes, file.parameters, time_ns() // 1_000_000
            )
            self.record = UploadRecord(
                file.digest, version, total=file.total, next_line=file.first_line, origin=origin
            )
        self._save(self.record)

        for schema_id, version in enumerate(plan.register(role=self._subject.role)):
            self._attributes[schema_id] = replace(NO_ATTRIBUTES, schema_version=version)

    def store(self, checked: Sequence[CheckedMessage]) -> Published:
        """Store the next messages, or none of them. Raises UploadStopped or any error of `publish`."""
        messages = [
            NewMessage(message.record, message.deliver_at_ms, self._attributes[message.schema_id])
            for message in checked
        ]
        advanced = replace(
            self.record, stored=self.record.stored + len(checked), next_line=checked[-1].line + 1
        )

        append = partial(self._append, advanced)
        published = publish(name=self._name, messages=messages, append=append, subject=self._subject)
        self.record = advanced
        return published

    def _append(self, advanced: UploadRecord, name: TopicName, request: AppendRequest) -> list[AppendResult]:
        if request.incarnation != self._incarnation:
            raise TopicDeleted(topic=str(name))

        # Admission comes first, because it cannot evict messages inside a transaction.
        quotas.admit(request.incarnation, [batch.payload for batch in request.batches])
        uploaded = appends.upload(request)
        with transaction.atomic():
            results = appends.append(name, uploaded, admitted=True)
            self._save(advanced)
        return results

    def _save(self, record: UploadRecord) -> None:
        if not uploads.save(self._token, record):
            raise UploadStopped
