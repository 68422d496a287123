"""Tests for parsing and formatting durations, sizes and CPU amounts."""

from collections.abc import Callable
from typing import Any

import hypothesis.strategies as st
import pytest
from hypothesis import given

from cube.model.units import (
    DURATION_MS_MAX,
    exact_duration,
    exact_size,
    format_cores,
    format_duration,
    format_size,
    listed,
    parse_cpu_milli,
    parse_duration_ms,
    parse_size_bytes,
    whole_number,
)


@pytest.mark.parametrize(
    ("text", "number"),
    [("0", 0), ("007", 7), ("9" * 18, 10**18 - 1), ("9" * 19, None), ("", None), ("-1", None),
     ("1_0", None), (" 1", None), ("²", None), ("٣", None)],
)  # fmt: skip
def test_whole_number_parser_accepts_at_most_18_ascii_digits(text: str, number: int | None) -> None:
    assert whole_number(text) == number


PARSERS = [parse_duration_ms, parse_size_bytes, parse_cpu_milli]


@pytest.mark.parametrize(
    ("text", "ms"),
    [
        ("500ms", 500), ("10s", 10_000), ("5m", 300_000), ("1h", 3_600_000), ("1h30m", 5_400_000),
        ("1.5s", 1500), (" 2s ", 2000), ("0s", 0), ("3650d", DURATION_MS_MAX), (0, 0), (2, 2000),
        (0.25, 250), (0.0004, 0), (".5s", 500), ("1.s", 1000),
    ],
)  # fmt: skip
def test_durations_are_parsed_to_milliseconds(text: object, ms: int) -> None:
    assert parse_duration_ms(text) == ms


@pytest.mark.parametrize(
    ("text", "size"),
    [("0", 0), ("7", 7), ("64KiB", 65536), ("1.5 GiB", 3 << 29), ("1KB", 1000), ("1M", 1 << 20),
     (12, 12), (1.6, 2), ("512m", 512 << 20), ("1g", 1 << 30), ("1.5g", 3 << 29), ("512Mi", 512 << 20),
     ("64k", 65536), ("7b", 7)],
)  # fmt: skip
def test_sizes_are_parsed_to_bytes(text: object, size: int) -> None:
    assert parse_size_bytes(text) == size


@pytest.mark.parametrize(
    ("text", "milli"), [(0, 0), (0.25, 250), ("0.25", 250), ("250m", 250), (1000, 1_000_000)]
)
def test_cpu_amounts_are_parsed_to_millicores(text: object, milli: int) -> None:
    assert parse_cpu_milli(text) == milli


@pytest.mark.parametrize("parse", PARSERS)
@pytest.mark.parametrize(
    "value",
    [True, False, None, [], {}, b"1", "", " ", "x", "-1", -1, -0.001, "1e400", "1 2", "1x",
     "\uff11", "\uff11s", "\uff11m", "1_0", "1\xa0", "\xb2", "\u0661k",
     float("nan"), float("inf"), float("-inf"), 10**400, -(10**400), 1e306, 1e308, "9" * 5000,
     "9" * 60, "1" * 65],
)  # fmt: skip
def test_invalid_quantity_raises_value_error(parse: Callable[[object], int], value: object) -> None:
    with pytest.raises(ValueError, match=r"must|is not"):
        parse(value)


@pytest.mark.parametrize("parse", PARSERS)
@given(
    value=st.one_of(
        st.integers(), st.floats(), st.text(max_size=80), st.booleans(), st.none(),
        st.integers(min_value=2**1000), st.from_regex(r"\d{1,70}(ms|s|m|h|d|KiB|TiB|)", fullmatch=True),
    )
)  # fmt: skip
def test_parsing_an_arbitrary_value_returns_a_non_negative_int_or_raises_value_error(
    parse: Callable[[Any], int], value: object
) -> None:
    try:
        found = parse(value)
    except ValueError:
        return
    assert type(found) is int
    assert found >= 0


@pytest.mark.parametrize(
    ("ms", "text"),
    [(0, "0ms"), (999, "999ms"), (1000, "1s"), (59_999, "59s"), (60_000, "1m"), (278_000, "4m38s"),
     (11_040_000, "3h4m"), (273_600_000, "3d4h"), (86_400_000 + 59_000, "1d")],
)  # fmt: skip
def test_durations_are_formatted_with_at_most_two_units(ms: int, text: str) -> None:
    assert format_duration(ms) == text


@pytest.mark.parametrize(
    ("size", "text"),
    [(0, "0 B"), (1023, "1023 B"), (1024, "1 KiB"), (3 << 29, "1.5 GiB"), (512 << 20, "512 MiB")],
)
def test_sizes_are_formatted_in_binary_units(size: int, text: str) -> None:
    assert format_size(size) == text


@pytest.mark.parametrize(("milli", "text"), [(0, "0"), (250, "0.25"), (4000, "4"), (10_000, "10")])
def test_millicores_are_formatted_as_cores(milli: int, text: str) -> None:
    assert format_cores(milli) == text


@given(st.integers(0, DURATION_MS_MAX), st.integers(0, 1 << 50))
def test_durations_and_sizes_round_trip_when_formatted_without_rounding(ms: int, size: int) -> None:
    assert parse_duration_ms(exact_duration(ms)) == ms
    assert parse_size_bytes(exact_size(size)) == size


def test_exact_formatting_uses_the_largest_unit_that_divides_evenly() -> None:
    assert [exact_duration(ms) for ms in (0, 1500, 90_000, 3_600_000)] == [
        "0s",
        "1500ms",
        "90s",
        "1h",
    ]
    assert [exact_size(size) for size in (0, 1000, 65536, 3 << 29)] == [
        "0",
        "1000",
        "64KiB",
        "1536MiB",
    ]


def test_long_list_of_names_is_abbreviated_with_a_count() -> None:
    assert [listed(["a", "b", "c"][:count], 2) for count in range(4)] == [
        "",
        "a",
        "a, b",
        "a, b and 1 more",
    ]
