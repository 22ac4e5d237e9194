"""Hypothesis strategies for records."""

from hypothesis import strategies as st

from scalable.wire.records.batch import NO_SEQUENCE, Record

TEXTS = st.text(st.characters(exclude_categories=["Cs"]), max_size=12)
BUCKET_STARTS = st.sets(st.integers(1, 65535), max_size=8).map(sorted)


@st.composite
def record_lists(draw: st.DrawFn) -> list[Record]:
    """Generate 1 to 30 records that can share a batch."""
    count = draw(st.integers(1, 30))
    keyed, sequenced = draw(st.booleans()), draw(st.booleans())
    sequences = sorted(draw(st.sets(st.integers(0, 2**32 - 1), min_size=count, max_size=count)))
    offset = draw(st.integers(0, 2**62))
    return [
        Record(
            draw(TEXTS) if keyed else None,
            draw(st.binary(max_size=40)),
            sequences[index] + offset if sequenced else NO_SEQUENCE,
            draw(st.integers(-(2**63), 2**63 - 1)),
            draw(st.dictionaries(TEXTS, TEXTS, max_size=2)),
        )
        for index in range(count)
    ]
