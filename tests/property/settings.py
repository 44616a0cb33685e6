"""The settings that an example of whole servers draws. Hypothesis shrinks to no setting, so a failure names only those that it needs."""

from __future__ import annotations

from hypothesis import strategies as st

from trmq_lab.testbed import damage, harms
from trmq_lab.testbed.settings import VARIED

SETTINGS = st.fixed_dictionaries({}, optional={key: st.sampled_from(values) for key, values in VARIED.items()})
LASTING = st.sampled_from([None, "dead", "cut off", "paused", "slow"])
"""What one broker suffers at the end of an example, while the others must serve."""
HARMS, WHENS = st.sampled_from(list(harms.HARMS)), st.sampled_from(damage.WHENS)
"""What a disk does to a file, and the state of the broker meanwhile. The seed chooses the file, the place, and the scrubber's settings."""
SCRUBS = st.sampled_from([False, False, True])
"""Only an example with a quick scrubber can wait for a repair, and so have damage."""
