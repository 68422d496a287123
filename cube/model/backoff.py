"""Exponential backoff for retries."""


def doubling_ms(attempts: int, delay_ms: int, max_delay_ms: int) -> int:
    """Return the delay before retry number `attempts`, counting from 1.

    The delay doubles with each retry, up to the maximum.
    """
    if attempts < 1:
        return 0
    # cap the exponent, since any delay multiplied by 2^40 exceeds the maximum anyway
    exponent = min(attempts - 1, 40)
    return int(min(max_delay_ms, delay_ms << exponent))
