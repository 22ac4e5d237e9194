"""Browse a topic that has more segments than the first query lists."""

from collections import defaultdict

import pytest

from scalable.services.messages.browse import Filters, browse
from tests.support.growth import make_old_topic

pytestmark = pytest.mark.django_db


def group_by_key(records):
    values = defaultdict(list)
    for record in records:
        values[record.key].append(record.value)
    return values


@pytest.mark.parametrize("backward", [False, True])
def test_pages_have_each_message_once_and_each_key_in_order(backward):
    old = make_old_topic(segments=200)

    page = browse(name=old.name, filters=Filters(), count=100, backward=backward)
    messages = list(page.messages)
    while page.has_more:
        page = browse(name=old.name, filters=Filters(), count=100, cursor=page.cursor)
        assert not page.skipped
        messages += page.messages

    records = [message.record for message in (reversed(messages) if backward else messages)]
    assert group_by_key(records) == group_by_key(old.records)
