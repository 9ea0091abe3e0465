"""What the tests of several folders share."""

# Seconds after which whatever a test waits for will not come. Nothing is measured by it.
DEADLINE = 60.0
