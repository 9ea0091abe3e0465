"""The API, the job and the workers of the benchmark in `slow_calls`."""
