"""The project in which `benchmarks.features` uses each feature."""
