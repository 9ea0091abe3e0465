"""The HTTP API, which speaks ukue's protocol.

`views` has a function for each route. `endpoints` authenticates and validates requests with the
declarations in `fields`, from which `openapi` also builds the schema. `workers` does for HTTP
clients what nobroker_work does around a handler, and `long_polls` waits for new jobs.
"""
