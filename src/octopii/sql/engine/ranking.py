"""`bm25`, the rank of FTS5, with the same digits on every host.

SQLite's own function takes a logarithm from the host's mathematical library. This one has the same formula, but
takes the logarithm from `decimal`, which rounds it correctly. IEEE 754 defines the results of the other operations.
"""

import decimal
from typing import Final

import apsw

from octopii.sql.messages import Value

_K1: Final = 1.2
_B: Final = 0.75
_MIN_IDF: Final = 1e-6  # for a phrase that more than half of the rows have
_DIGITS: Final = decimal.Context(prec=40, rounding=decimal.ROUND_HALF_EVEN, traps=[])


def bm25(api: apsw.FTS5ExtensionApi, *weights: Value) -> float:
    """Return the rank of a row; lower is better. Raises `TypeError` for a weight that is no number."""
    if not all(isinstance(weight, int | float) for weight in weights):
        raise TypeError("the weights of bm25() have to be numbers")
    if api.aux_data is None:
        rows = api.row_count
        api.aux_data = api.column_total_size(-1) / rows, [_idf(api, phrase, rows) for phrase in range(api.phrase_count)]
    average_length, idfs = api.aux_data
    length = api.column_size(-1)
    score = 0.0
    for phrase, idf in enumerate(idfs):
        frequency = 0.0
        for column, offsets in enumerate(api.phrase_locations(phrase)):
            for _ in offsets:
                frequency += weights[column] if column < len(weights) else 1.0
        divisor = frequency + _K1 * (1 - _B + _B * length / average_length) if average_length else 0.0
        score += idf * (frequency * (_K1 + 1.0) / divisor) if divisor else float("nan")
    return -score


def _idf(api: apsw.FTS5ExtensionApi, phrase: int, rows: int) -> float:
    """Return the inverse document frequency of a phrase."""
    hits = 0

    def count(_api: apsw.FTS5ExtensionApi, _closure: object) -> None:
        nonlocal hits
        hits += 1

    api.query_phrase(phrase, count, None)
    ratio = (rows - hits + 0.5) / (hits + 0.5)
    return float(_DIGITS.ln(decimal.Decimal.from_float(ratio))) if ratio > 1 else _MIN_IDF
