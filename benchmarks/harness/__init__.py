"""What the benchmarks share: servers, projects, workers, data and arithmetic."""
