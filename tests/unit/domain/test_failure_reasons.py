"""Dead letters are grouped by their reason without its ids."""

import pytest

from scalable.domain.subscriptions.failure_reasons import find_group


def group(reason: str) -> str:
    return find_group({"failure-reason": reason})


@pytest.mark.parametrize(
    ("expected", "reasons"),
    [
        ("Order * timed out after * s", ["Order 17 timed out after 2.5 s", "Order 8\n timed out after 30 s"]),
        ("No user *", ["No user 0b9e6c1a-abcd-4e2f-beef-aaaaaaaaaaaa", "No user deadbeef", "No user C17"]),
        ("Refused: *.", ["Refused: ada@example.com.", "Refused: bob.b+2@mail.example.org."]),
        ("Card cus_* of order-*", ["Card cus_N3xyz of order-17", "Card cus_9abc of order-2027-1"]),
        ("Expired at *", ["Expired at 2027-01-02T10:00:00+01:00", "Expired at 2027-01-02 10:00:00.5"]),
        ("Bad totals [*]", ["Bad totals [1, 2, 3]", "Bad totals [-4.5]", "Bad totals [7, -1]"]),
        ("psycopg2.errors.S3Error: row *", ["psycopg2.errors.S3Error: row 1"]),
        ("SMTPError: 550 No user *", ["SMTPError: 550 No user 451"]),
        ("KeyError: *", ["KeyError: 550", "KeyError: 17"]),
        ("*: unknown", ["ORD17: unknown", "Order18: unknown"]),
        ("(no reason)", ["", " \n\0"]),
        ("x" * 199 + "…", ["x" * 201, "x" * 5_000_000]),
    ],
)
def test_reasons_that_differ_in_ids_are_one_group(expected: str, reasons: list[str]) -> None:
    assert {group(reason) for reason in reasons} == {expected}


@pytest.mark.parametrize(
    "reason", ["KeyError: 'price'", "Gateway answered 503", "HTTP 404", "status_code=429", "Base64Error"]
)
def test_names_and_status_codes_are_kept(reason: str) -> None:
    assert group(reason) == reason
