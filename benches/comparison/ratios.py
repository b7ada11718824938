"""The published form of a ratio: the median of paired turns, with its interval."""

import math
import statistics
from collections.abc import Sequence
from typing import NamedTuple, Self

from .markdown import rounded

#: The least confidence of an interval. Five turns, the fewest that are published, give 94% with their whole range.
CONFIDENCE = 0.93


class Ratio(NamedTuple):
    median: float
    low: float
    high: float

    @classmethod
    def of(cls, turns: Sequence[float]) -> Self:
        """The interval lies between two of the sorted ratios, as in the sign test, so it assumes no distribution."""
        ordered, count = sorted(turns), len(turns)

        def confidence(dropped: int) -> float:
            return 1 - 2 * sum(math.comb(count, below) for below in range(dropped + 1)) / 2.0**count

        dropped = max((each for each in range(count // 2) if confidence(each) >= CONFIDENCE), default=0)
        return cls(statistics.median(ordered), ordered[dropped], ordered[-1 - dropped])

    def is_level(self) -> bool:
        return self.low <= 1 <= self.high

    def verdict(self) -> str:
        """For a comparison with another library."""
        factor = "level" if self.is_level() else f"{rounded(self.median)}×"
        # Rounding must not hide on which side of 1 the interval ends.
        low, high = (f"{end:#.3g}" if rounded(end) == "1.0" else rounded(end) for end in (self.low, self.high))
        return f"**{factor}** ({low} to {high})"

    def __str__(self) -> str:
        return f"**{self.median:.2f}×** ({self.low:.2f} to {self.high:.2f})"
