"""Turn load samples into window rates and trends, and select the changes that are worth reporting.

The Spark job and the replay both use this module, so a simulated policy gets the service's inputs. It is
pure, but it is not part of the domain layer, because the client wheel does not depend on NumPy.

An *estimate* is a row of 12 numbers: the window rates, the trend's rates and the trend's slopes, each in
the order of METRICS. A row of NaN means that the load is unknown.
"""

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from scalable.domain.load import DEFAULT_CHANGE_THRESHOLD, exceeds_change

Floats = NDArray[np.float64]
Integers = NDArray[np.int64]
Mask = NDArray[np.bool_]

ESTIMATE_WIDTH = 12
RATES = slice(0, 4)
TREND_RATES = slice(4, 8)
TREND_SLOPES = slice(8, 12)
TREND = slice(4, 12)

KNOWN_AFTER_SHARE = 0.5
"""The share of its window for which a segment must be observed before its load is known."""
TREND_POINTS = 6
TREND_CHANGE_THRESHOLD = 0.04
TREND_CHANGE_SECONDS = 30
"""Two trends are compared now and this far ahead, so that a changed slope counts too."""
NODE_SHARE_CHANGE = 0.02
"""The fraction of a node by which a segment's share must move before it is reported again."""


class Samples(NamedTuple):
    """Deduplicated samples of any nodes, in any order, with one entry per sample.

    Attributes:
        segment: The index of the sample's segment in the arrays that describe the segments.
        start_ms: The start of the sampled period. It must be before `end_ms`.
        counts: Messages in, bytes in, messages out and bytes out, with the shape (samples, 4).
    """

    segment: Integers
    start_ms: Integers
    end_ms: Integers
    counts: Floats


class Changes(NamedTuple):
    """The result of the material-change filter, with one entry per segment.

    Attributes:
        changed: Whether the segment must be reported.
        outgoing: The estimates to send, for a change or a periodic refresh.
        reported: The filter's state for the next call.
    """

    changed: Mask
    outgoing: Floats
    reported: Floats


def estimate_loads(samples: Samples, *, born_ms: Integers, end_ms: Integers, window_ms: Integers) -> Floats:
    """Return the estimate of each segment, with the shape (segments, 12).

    A sample's traffic is spread evenly over its period, and time without a sample counts as idle.

    Args:
        samples: At least the samples that overlap each segment's window.
        born_ms: The start of each segment's first sample. A younger segment has a shorter window.
        end_ms: The end of each segment's window. Every node must have reported up to this time.
        window_ms: The length of each segment's window.
    """
    start_ms = np.maximum(end_ms - window_ms, born_ms)
    span_ms = np.maximum(end_ms - start_ms, 1)

    rates = _mean_rates(samples, start_ms, span_ms, parts=1)[0]
    points = _mean_rates(samples, start_ms, span_ms, parts=TREND_POINTS)
    trend_rates, trend_slopes = _fit_trend(points, rates, span_ms / 1000)
    estimates = np.hstack([rates, trend_rates, trend_slopes])

    is_too_young = end_ms - start_ms < np.maximum(window_ms * KNOWN_AFTER_SHARE, 1)
    estimates[is_too_young] = np.nan
    return estimates


def estimate_node_shares(
    samples: Samples, node_us: Floats, *, born_ms: Integers, end_ms: Integers, window_ms: Integers
) -> Floats:
    """Return the fraction of a node that each segment uses, or NaN if one of its samples has NaN.

    `node_us` has one entry per sample. See `estimate_loads` for the other arguments. A share has no trend, so
    it covers only the newer half of the window.
    """
    start_ms = np.maximum(end_ms - window_ms // 2, born_ms)
    node_seconds = samples._replace(counts=node_us[:, None] / 1e6)
    span_ms = np.maximum(end_ms - start_ms, 1)
    return _mean_rates(node_seconds, start_ms, span_ms, parts=1)[0, :, 0]


def _mean_rates(samples: Samples, start_ms: Integers, span_ms: Integers, *, parts: int) -> Floats:
    """Return the rates in equal parts of each segment's span, with the shape (parts, segments, counts)."""
    origin_ms = start_ms[samples.segment]
    width_ms = span_ms[samples.segment] / parts
    since_ms = samples.start_ms - origin_ms
    until_ms = samples.end_ms - origin_ms

    totals = np.empty((parts, len(start_ms), samples.counts.shape[1]))
    for part in range(parts):
        overlap_ms = np.minimum(until_ms, (part + 1) * width_ms) - np.maximum(since_ms, part * width_ms)
        inside = np.flatnonzero(overlap_ms > 0)
        segments = samples.segment[inside]
        overlap_shares = overlap_ms[inside] / (until_ms - since_ms)[inside]
        for metric, counts in enumerate(samples.counts[inside].T):
            totals[part, :, metric] = np.bincount(segments, counts * overlap_shares, len(start_ms))
    return totals * (1000 * parts) / span_ms[:, None]


def _fit_trend(points: Floats, means: Floats, span_seconds: Floats) -> tuple[Floats, Floats]:
    """Fit a line to the points. Return its rates at the end of the span, and its slopes.

    A slope is extrapolated over minutes, so it is damped by how well the line fits. A steady ramp keeps
    its whole slope. Noise, a single outlier or a step keeps little of it.
    """
    # The middle of each part, in spans from the middle of the span. `rise` is then the change over one span.
    times = (np.arange(TREND_POINTS) + 0.5) / TREND_POINTS - 0.5
    deviations = points - means
    rise = (times[:, None, None] * deviations).sum(axis=0) / np.sum(times**2)

    explained_squares = rise**2 * np.sum(times**2)
    total_squares = np.sum(deviations**2, axis=0)
    r_squared = np.divide(
        explained_squares, total_squares, out=np.zeros_like(total_squares), where=total_squares > 0
    )

    end_rates = np.maximum(means + rise / 2, 0)
    slopes = rise * r_squared**2 / span_seconds[:, None]
    return end_rates, slopes


def select_changes(reported: Floats, current: Floats, threshold: float = DEFAULT_CHANGE_THRESHOLD) -> Changes:
    """Compare estimates with the `reported` state of the previous call, which is NaN for a new segment.

    Rates and trends are filtered independently, so a changed trend never restarts PIP-483's merge window.
    """
    has_new_rates = rates_changed(reported, current, threshold)
    has_new_trend = trend_changed(reported, current)
    rates = np.where(has_new_rates[:, None], current[:, RATES], reported[:, RATES])
    trend = np.where(has_new_trend[:, None], current[:, TREND], reported[:, TREND])

    # The server filters the rates again, against its own record, so it gets the current ones.
    outgoing = np.hstack([current[:, RATES], trend])
    return Changes(has_new_rates | has_new_trend, outgoing, reported=np.hstack([rates, trend]))


def is_known(estimates: Floats) -> Mask:
    """Return whether each estimate has a value."""
    known: Mask = ~np.isnan(estimates[:, 0])
    return known


def rates_changed(reported: Floats, current: Floats, threshold: float) -> Mask:
    """Return whether each segment's window rates changed materially (PIP-483)."""
    moved = exceeds_change(reported[:, RATES], current[:, RATES], threshold)
    return _new_or_moved(reported, current, moved)


def trend_changed(reported: Floats, current: Floats) -> Mask:
    """Return whether each segment's trend changed materially."""
    moved_now = exceeds_change(forecast(reported, 0), forecast(current, 0), TREND_CHANGE_THRESHOLD)

    reported_ahead = forecast(reported, TREND_CHANGE_SECONDS)
    current_ahead = forecast(current, TREND_CHANGE_SECONDS)
    moved_ahead = exceeds_change(reported_ahead, current_ahead, TREND_CHANGE_THRESHOLD)
    return _new_or_moved(reported, current, moved_now | moved_ahead)


def node_share_changed(reported: Floats, current: Floats) -> Mask:
    """Return whether each segment's share of a node has moved, or has become known."""
    # The comparison is negated, so that a reported NaN counts as a change.
    changed: Mask = ~np.isnan(current) & ~(np.abs(current - reported) <= NODE_SHARE_CHANGE)
    return changed


def forecast(estimates: Floats, seconds: float) -> Floats:
    """Extrapolate each trend by `seconds`. The result has the shape (segments, 4)."""
    return np.maximum(estimates[:, TREND_RATES] + estimates[:, TREND_SLOPES] * seconds, 0)


def _new_or_moved(reported: Floats, current: Floats, moved: Mask) -> Mask:
    changed: Mask = is_known(current) & (~is_known(reported) | moved.any(axis=1))
    return changed
