"""SQL92 expressions over the properties of a message, for the broker's filter and for the client's check.

An expression has the values true, false and unknown (None). Only true selects a message. Where Apache computes a value, this package
computes the same. The differences are the traps of ref:features#4:

* Q1: text after a complete expression is refused. Apache ignores it.
* Q2: a property is compared as the number that it is, and is unknown if it is none. Apache drops the message if the text does not fit the
  Java type of the literal.
* Q3: 0.0 and -9223372036854775808 are literals.
* Q4: `TRUE = t` means `t = TRUE`.

Source: `SelectorParser.jj`, `ComparisonExpression`.
"""

from .parser import Selector, read_selector
from .tokens import BadSelector

__all__ = ["BadSelector", "Selector", "read_selector"]
