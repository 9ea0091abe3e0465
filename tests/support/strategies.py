"""Hypothesis strategies for payloads."""

from itertools import pairwise

from hypothesis import strategies as st

TEXT = st.text(st.characters(codec=None))
JSON = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats(allow_nan=False, allow_infinity=False)
    | st.text(),
    lambda inner: st.lists(inner, max_size=5) | st.dictionaries(st.text(), inner, max_size=5),
    max_leaves=25,
)


def is_paired(text):
    """Tell whether half a surrogate pair meets its other half, which JSON makes one character."""
    return text.encode("utf-16", "surrogatepass").decode("utf-16", "replace") != text and any(
        "\ud800" <= first <= "\udbff" and "\udc00" <= second <= "\udfff"
        for first, second in pairwise(text)
    )
