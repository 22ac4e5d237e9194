"""The port in memory keeps the promises of all ports."""

import pytest

from scalable.storage.base import SegmentStorage
from scalable.storage.memory import MemorySegments
from tests.integration.storage.suite import SegmentSuite


class TestMemory(SegmentSuite):
    histories = 250
    claim_histories = 400

    @pytest.fixture
    def port(self, memory_port: MemorySegments) -> SegmentStorage:
        return memory_port
