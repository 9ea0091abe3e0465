"""The API, the site, the jobs and the workers of the benchmark in `slow_calls`."""
