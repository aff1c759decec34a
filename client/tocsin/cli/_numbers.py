"""Bounded number types with plain names in help and error messages."""

import click


class Whole(click.IntRange):
    """A bounded integer. Its name avoids click's `'five' is not a valid integer range`."""

    name = "integer"


class Factor(click.FloatRange):
    """A number that may have a fraction."""

    name = "number"
