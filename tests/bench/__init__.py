"""Tests of the benchmarks. A change to the package rarely needs them."""

TAGS = {"exhaustive"}
