"""The least that Spark needs: one trivial job, or a history's main figures as one query without validation.

Usage: python -m tools.bench.spark_costs.floor DIRECTORY MASTER [HISTORY]
"""

import sys
from pathlib import Path

from scalable.domain.autoscale.policy import resolve
from spark.session import make_session

QUERY = """
WITH loads AS (
  SELECT *, observed_ms / 60000 AS share,
         greatest(msg_rate_in / {}D, bytes_rate_in / {}D, msg_rate_out / {}D, bytes_rate_out / {}D) AS ratio
  FROM history),
minutes AS (
  SELECT topic, incarnation, minute_ms, sum(msg_rate_in * share) AS rate, max(ratio * share) AS load,
         max(msg_rate_in * share) AS largest, max(active_segments) AS segments
  FROM loads GROUP BY ALL),
steps AS (
  SELECT topic, incarnation, minute_ms - minute_ms % 600000 AS at_ms, count(*) AS minutes, sum(rate) AS total,
         max(rate) AS peak, max(load) AS load, avg(segments) AS segments, count_if(load > 1) AS overloaded,
         sum(largest * segments / nullif(rate, 0)) AS skew
  FROM minutes GROUP BY ALL),
topics AS (
  SELECT topic, incarnation, sum(minutes) AS minutes, sum(total) * 60 AS messages, max(peak) AS peak_rate,
         max(load) AS peak_load, sum(skew) / sum(minutes) AS skew, sum(overloaded) AS overloaded_minutes,
         sort_array(collect_list(array(at_ms, total / minutes, peak, segments, load))) AS points
  FROM steps GROUP BY ALL),
key_sums AS (
  SELECT incarnation, key, sum(count * msg_rate_in * observed_ms / 1000 / keys_seen) AS least
  FROM history LATERAL VIEW inline(hot_keys) hot_key WHERE keys_seen > 0 GROUP BY ALL),
keys AS (
  SELECT incarnation, slice(sort_array(collect_list(struct(least, key)), false), 1, 10) AS keys
  FROM key_sums GROUP BY ALL)
SELECT * FROM topics LEFT JOIN keys USING (incarnation)
"""


def main(directory: str, master: str, history: str | None = None) -> None:
    settings = {"spark.sql.shuffle.partitions": "1"}
    session = make_session(name="floor", master=master, directory=Path(directory), configuration=settings)

    if history is None:
        session.range(10).count()
    else:
        session.read.parquet(history).createTempView("history")
        query = QUERY.format(*resolve().policy.split_thresholds.values())
        session.sql(query).write.json(f"{directory}/floor", mode="overwrite")
    session.stop()


if __name__ == "__main__":
    main(*sys.argv[1:])
