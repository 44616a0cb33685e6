"""Parses a consumer's SQL92 filter into a `Selector`, by recursive descent. Refuses an expression that would cost too much.

`tokens` splits the text, and `terms` gives each operator its meaning. The grammar:

or         = and { OR and }
and        = equality { AND equality }
equality   = comparison { "=" comparison | "<>" comparison | IS [NOT] NULL }
comparison = unary { (">" | ">=" | "<" | "<=") unary | [NOT] (CONTAINS | STARTSWITH | ENDSWITH) string
                   | [NOT] BETWEEN unary AND unary | [NOT] IN "(" string { "," string } ")" }
unary      = ("+" | "-" | NOT) unary | string | integer | float | TRUE | FALSE | NULL | name | "(" or ")"
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import NamedTuple

from . import terms
from .terms import ORDERS, SEARCHES, Term
from .tokens import END, FLOAT, INTEGER, NAME, STRING, BadSelector, Token, tokens

CHARS_MAX = 16_384
OPERATORS_MAX = 1_000
"""Each operator and each pair of brackets counts. An IN counts once, however long its list is."""
DEPTH_MAX = 64
SEARCHED_CHARS_MAX = 1_024
"""The limit for all patterns of CONTAINS together. At worst, a search costs the product of the two lengths."""
CONSTANTS = {"TRUE": True, "FALSE": False, "NULL": None}
COMPARISONS = frozenset({*ORDERS, *SEARCHES, "BETWEEN", "IN", "NOT"})
TOO_DEEP = f"an expression may be nested {DEPTH_MAX} deep"


class Selector(NamedTuple):
    """A parsed filter, ready to be applied to messages."""

    value: terms.Value
    """The function that takes a message's properties, and returns True, False or None (unknown)."""
    names: frozenset[str]
    """The properties that `value` reads."""
    cost: int
    """The work for one message: the number of operators, plus the characters in the patterns of CONTAINS."""
    steps: tuple[terms.Step, ...]
    """The same expression as `value`, in postfix order for the kernel."""


def read_selector(text: str) -> Selector:
    """Parse a whole expression. Raises `BadSelector` if it is invalid or exceeds a limit."""
    if len(text) > CHARS_MAX:
        raise BadSelector(CHARS_MAX, f"an expression may have {CHARS_MAX} characters, this one has {len(text)}")
    parser = _Parser(text)
    first = parser.next
    term = parser.either()
    if parser.next.kind != END:
        hint = "there is no LIKE; use CONTAINS, STARTSWITH or ENDSWITH" if parser.next.text.upper() == "LIKE" else "expected AND or OR"
        raise BadSelector(parser.next.at, f"{parser.next} follows a complete expression; {hint}")
    term = _as_condition(term, first)
    return Selector(term.value, frozenset(parser.names), parser.operators + parser.searched_chars, term.steps)


class _Parser:
    """Reads one expression, with a method for each rule of the grammar, and counts its cost.

    `next` is the first token that is not consumed. `_open` counts the brackets and unary operators around it. In the methods, `sign` is the
    operator's token, and `wanted` is False if NOT precedes the operator.
    """

    def __init__(self, text: str) -> None:
        self._tokens = tokens(text)
        self.next = next(self._tokens)
        self.names: set[str] = set()
        self.operators = self.searched_chars = self._open = 0

    def _take(self) -> Token:
        """Consume and return the next token. At the end of the text, `next` stays the END token."""
        taken = self.next
        self.next = next(self._tokens, self.next)
        return taken

    def _skip(self, kind: str) -> bool:
        """Consume the next token if it is of this kind. Returns whether it was."""
        return self.next.kind == kind and bool(self._take())

    def _expect(self, kind: str, wanted: str) -> Token:
        """Consume and return the next token, which must be of this kind. `wanted` describes it for the error."""
        if self.next.kind != kind:
            raise BadSelector(self.next.at, f"expected {wanted}, found {self.next}")
        return self._take()

    def _operator(self) -> Token:
        """Consume and return the next token, and count it against `OPERATORS_MAX`."""
        self.operators += 1
        if self.operators > OPERATORS_MAX:
            raise BadSelector(self.next.at, f"an expression may have {OPERATORS_MAX} operators; use IN for a list of values")
        return self._take()

    def _string(self) -> str:
        """Consume a string literal, and return its text. Two single quotes in it stand for one."""
        return self._expect(STRING, "a string in single quotes").text[1:-1].replace("''", "'")

    def either(self) -> Term:
        """Read the rule `or`: a whole expression."""
        return self._series("OR", self._both)

    def _both(self) -> Term:
        return self._series("AND", self._equality)

    def _series(self, keyword: str, read: Callable[[], Term]) -> Term:
        """Read operands with `read`, as long as `keyword` joins them. Each must be a condition, unless there is only one."""
        parts = [(self.next, read())]
        while self.next.kind == keyword:
            self._operator()
            parts.append((self.next, read()))
        if len(parts) == 1:
            return parts[0][1]
        return _shallow(terms.joined([_as_condition(term, first) for first, term in parts], keyword == "OR"), parts[0][0])

    def _equality(self) -> Term:
        term = self._comparison()
        while self.next.kind in ("=", "<>", "IS"):
            sign = self._operator()
            if sign.kind == "IS":
                opposite = self._skip("NOT")
                self._expect("NULL", "NULL or NOT NULL after IS")
                term = terms.is_null(term)
            else:
                opposite = sign.kind == "<>"
                term = _equal(term, sign, self._comparison())
            term = _shallow(terms.negated(term) if opposite else term, sign)
        return term

    def _comparison(self) -> Term:
        term = self._unary()
        while self.next.kind in COMPARISONS:
            wanted = not self._skip("NOT")
            sign = self._operator()
            if sign.kind in ORDERS and wanted:
                term = _ordered(term, sign.kind, self._unary(), sign)
            elif sign.kind in SEARCHES:
                term = self._search(term, sign, wanted)
            elif sign.kind == "BETWEEN":
                term = self._between(term, sign, wanted)
            elif sign.kind == "IN":
                term = self._among(term, sign) if wanted else terms.negated(self._among(term, sign))
            else:
                raise BadSelector(sign.at, f"expected BETWEEN, IN, CONTAINS, STARTSWITH or ENDSWITH after NOT, found {sign}")
            term = _shallow(term, sign)
        return term

    def _search(self, term: Term, sign: Token, wanted: bool) -> Term:
        """Read the pattern behind CONTAINS, STARTSWITH or ENDSWITH, and return the search for it in `term`."""
        pattern = self._string()
        self.searched_chars += len(pattern) if sign.kind == "CONTAINS" else 0
        if self.searched_chars > SEARCHED_CHARS_MAX:
            raise BadSelector(sign.at, f"all strings after CONTAINS together may have {SEARCHED_CHARS_MAX} characters")
        return terms.searched(term, sign.kind, pattern, wanted)

    def _between(self, term: Term, sign: Token, wanted: bool) -> Term:
        """Read the bounds behind BETWEEN, and return two comparisons of `term`: joined by AND, or for NOT BETWEEN by OR."""
        low = self._unary()
        self._expect("AND", "AND and the upper bound")
        self.operators += 1
        high = self._unary()
        if not wanted:
            return terms.joined([_ordered(term, "<", low, sign), _ordered(term, ">", high, sign)], True)
        both = [_ordered(term, ">=", low, sign), _ordered(term, "<=", high, sign)]
        if low.is_literal and high.is_literal and terms.ordered(low, ">", high).value({}):
            raise BadSelector(sign.at, "the first bound of BETWEEN is above the second; swap them")
        return terms.joined(both, False)

    def _among(self, term: Term, sign: Token) -> Term:
        """Read the list of strings behind IN, and return the test whether the property `term` is one of them."""
        if term.name is None:
            raise BadSelector(sign.at, "IN needs the name of a property on its left")
        self._expect("(", "( after IN")
        texts = {self._string()}
        while self._skip(","):
            texts.add(self._string())
        self._expect(")", "a comma or )")
        return terms.among(term, frozenset(texts))

    def _unary(self) -> Term:
        if self.next.kind not in ("+", "-", "NOT", "("):
            return self._operand()
        sign = self._operator()
        first = self.next
        self._open += 1
        if self._open > DEPTH_MAX:
            raise BadSelector(sign.at, TOO_DEEP)
        term = self.either() if sign.kind == "(" else self._unary()
        self._open -= 1
        if sign.kind == "(":
            self._expect(")", f") for the ( at character {sign.at + 1}")
        if sign.kind == "NOT":
            return _shallow(terms.negated(_as_condition(term, first)), sign)
        return terms.minus(term) if sign.kind == "-" else term

    def _operand(self) -> Term:
        if self.next.kind == STRING:
            return terms.literal(self._string())
        if self.next.kind in CONSTANTS:
            return terms.literal(CONSTANTS[self._take().kind])
        if self.next.kind in (INTEGER, FLOAT):
            return terms.literal(_number(self._take()))
        name = self._expect(NAME, "a name or a value").text
        self.names.add(name)
        return terms.named(name)


def _number(token: Token) -> float:
    """Return the value of a number's token. Raises `BadSelector` outside Java's ranges, and for an integer with a leading zero."""
    if token.kind == FLOAT:
        value = float(token.text)
        # The number has overflowed, or it has underflowed: it became zero although it has other digits.
        if math.isinf(value) or (not value and token.text.lower().partition("e")[0].strip("0.")):
            raise BadSelector(token.at, f"{token} is outside the range of a double")
        return value
    digits = token.text.rstrip("lL")
    if digits[0] == "0" and len(digits) > 1:
        raise BadSelector(token.at, f"{token} begins with a zero; remove it, or write a string")
    if len(digits) > 19 or int(digits) > 1 << 63:
        raise BadSelector(token.at, f"{token} is outside the range of a long; add .0 to it, or write a string")
    return int(digits)


def _shallow(term: Term, token: Token) -> Term:
    """Return `term`, or raise `BadSelector` at `token` if it is nested deeper than `DEPTH_MAX`."""
    if term.depth > DEPTH_MAX:
        raise BadSelector(token.at, TOO_DEEP)
    return term


def _as_condition(term: Term, first: Token) -> Term:
    """Return `term` as a condition, or raise `BadSelector` at its `first` token. A bare property is allowed, but never true."""
    if term.name is not None:
        return terms.bare(term)
    if term.kind is not bool:
        raise BadSelector(first.at, f"expected a condition such as a > 1, found the value {first}")
    return term


def _equal(left: Term, sign: Token, right: Term) -> Term:
    """Build `left = right`. Raises `BadSelector` for NULL, and for TRUE or FALSE on the left of another kind of literal."""
    if any(term.is_literal and term.value({}) is None for term in (left, right)):
        raise BadSelector(sign.at, "NULL cannot be compared; write IS NULL or IS NOT NULL")
    if left.is_literal and right.is_literal and left.kind is bool and right.kind is not bool:
        raise BadSelector(sign.at, "TRUE and FALSE cannot be compared with a number or a string")
    return terms.equal(left, right)


def _ordered(left: Term, order: str, right: Term, sign: Token) -> Term:
    """Build a comparison such as `left < right`. Raises `BadSelector` if an operand is a condition, NULL or a string literal."""
    if any(term.kind is bool or (term.is_literal and term.kind is str) for term in (left, right)):
        raise BadSelector(sign.at, f"{sign} compares only properties and numbers; write a number without quotes")
    return terms.ordered(left, order, right)
