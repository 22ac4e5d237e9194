"""Convert the positions in a consumer's frames to those of the services."""

from scalable.domain.subscriptions.checkpoint import Checkpoint
from scalable.domain.unix_times import refuse_seconds
from scalable.services.subscriptions.cursors import AtPositions, AtTime, Start
from scalable.wire.frames import CheckpointBody, Register, Subscribe


def parse_checkpoint(body: CheckpointBody) -> Checkpoint:
    positions = {int(segment_id): position for segment_id, position in body.positions.items()}
    return Checkpoint(body.incarnation, positions, body.restored, body.timeline)


def parse_start(request: Register | Subscribe) -> Start:
    if request.checkpoint is not None:
        checkpoint = parse_checkpoint(request.checkpoint)
        return AtPositions(checkpoint.positions, checkpoint.incarnation, checkpoint.timeline)

    if request.start_time_ms is None:
        return request.initial_position

    refuse_seconds("initial_position", request.start_time_ms)
    return AtTime(request.start_time_ms)
