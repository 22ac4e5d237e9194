"""Find a role's earlier uploads to a topic, so that a user need not know an upload's id to continue it."""

from typing import NamedTuple

from scalable.metadata import uploads
from scalable.metadata.uploads import UploadOrigin, UploadRecord
from scalable.services.uploads.files import UploadedFile


class StoredUpload(NamedTuple):
    upload_id: str
    record: UploadRecord
    origin: UploadOrigin

    @property
    def is_finished(self) -> bool:
        return self.record.stored == self.record.total


class EarlierUpload(NamedTuple):
    upload: StoredUpload
    is_same_file: bool
    is_continuable: bool


def list_unfinished(*, role: str, incarnation: int) -> list[StoredUpload]:
    """Return the newest first. A later upload of the same content or file name takes an upload's place."""
    unfinished = []
    contents: set[str] = set()
    names: set[str] = set()

    for upload in _list_stored(role, incarnation):
        content, name = upload.origin.content_digest, upload.origin.parameters["fileName"]
        if not (upload.is_finished or content in contents or (name and name in names)):
            unfinished.append(upload)
        contents.add(content)
        names.add(name)
    return unfinished


def find_earlier(*, role: str, incarnation: int, file: UploadedFile) -> EarlierUpload | None:
    """Return the latest upload of this content, or else an unfinished one whose file may have been edited."""
    name = file.parameters["fileName"]
    namesakes: list[StoredUpload] = []

    for upload in _list_stored(role, incarnation):
        if upload.origin.content_digest == file.content_digest:
            # An edited copy that has started at a later line may have sent the rest.
            is_replaced = any(later.origin.parameters["firstLine"] > 1 for later in namesakes)
            is_open = not upload.is_finished and not is_replaced
            return EarlierUpload(upload, True, is_open and upload.record.file_digest == file.digest)
        if name and upload.origin.parameters["fileName"] == name:
            namesakes.append(upload)

    if namesakes and not namesakes[0].is_finished:
        return EarlierUpload(namesakes[0], False, False)
    return None


def _list_stored(role: str, incarnation: int) -> list[StoredUpload]:
    records = uploads.list_recent(role=role, incarnation=incarnation)
    stored = [
        StoredUpload(upload_id, record, record.origin)
        for upload_id, record in records.items()
        if record.stored and record.origin
    ]
    return sorted(stored, key=lambda upload: upload.origin.started_at_ms, reverse=True)
