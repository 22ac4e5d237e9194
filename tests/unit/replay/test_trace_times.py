"""A trace is read with its real times and values, or refused."""

import pytest

from scalable.replay import command, traces

DAY = 86_400
START = 1_769_731_200


def write(tmp_path, text):
    file = tmp_path / "load.csv"
    file.write_text(text)
    return file


def table(times):
    return "date,requests\n" + "".join(f"{time},{10 + index}\n" for index, time in enumerate(times))


@pytest.mark.parametrize(
    "times",
    [
        *(
            [f"{day}{rest}" for day in (20260130, 20260131, 20260201)]
            for rest in ("", "00", "0000", "000000")
        ),
        *([(START + day * DAY) * unit for day in range(3)] for unit in (1, 10**3, 10**6, 10**9)),
    ],
)
def test_numeric_times_are_read_in_their_unit(tmp_path, times):
    trace = traces.read(write(tmp_path, table(times)))

    assert (trace.start_seconds, trace.seconds.tolist()) == (START, [0, DAY, 2 * DAY])


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (table([46052, 46053]), "may count days"),
        (table([46052.25, 46052.5]), "may count days"),
        (table([20260131, 20260132]), "may count days"),
        ("1,200\n2,350\n3,100\n", "thousands"),
        ("1,200, 2,350, 900", "thousands"),
        ("900\n1,200\n", "line 2"),
    ],
)
def test_unclear_numbers_are_refused(tmp_path, text, cause):
    with pytest.raises(traces.InvalidTrace, match=cause):
        traces.read(write(tmp_path, text))


def test_header_settles_what_a_comma_means(tmp_path):
    assert traces.read(write(tmp_path, "time,value\n1,200\n2,350\n")).values.tolist() == [200, 350]


def test_replay_prints_the_time_span(tmp_path, capsys):
    file = write(tmp_path, table([20260130, 20260131, 20260201]))

    assert command.main(["--trace", str(file), "--profile", "recommended", "--json"]) == 0
    assert "3 points over 2 days, 0:00:00, from 2026-01-30 00:00 UTC" in capsys.readouterr().err
