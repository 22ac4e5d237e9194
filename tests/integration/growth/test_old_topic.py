"""The builder of old topics and the comparison of counts, on which the other growth tests rely."""

import pytest

from scalable.metadata import topics
from scalable.wire.records.batch import decode_batch
from tests.support.growth import ACTIVE_SEGMENTS, assert_flat, make_old_topic, make_young_and_old
from tests.support.services.pages import read_page

pytestmark = [pytest.mark.core, pytest.mark.django_db]


def test_history_is_stored_in_sealed_segments() -> None:
    old = make_old_topic(segments=100)

    layout = old.topic.layout
    pages = {key: read_page(old.name, key) for key in sorted(layout.segments)}
    assert (len(layout.segments), len(layout.active)) == (100, ACTIVE_SEGMENTS)
    assert all(page.terminated != layout.get(key).is_active for key, page in pages.items())
    stored = [
        each for page in pages.values() for batch in page.batches for each in decode_batch(batch.payload)
    ]
    assert [(each.key, each.value) for each in stored] == [(each.key, each.value) for each in old.records]
    assert len(stored) == 2 * (100 - ACTIVE_SEGMENTS)


def test_reading_the_whole_layout_counts_as_growth() -> None:
    with pytest.raises(AssertionError, match="calls grew"):
        assert_flat(make_young_and_old(), lambda each: topics.read(each.name))
