TAGS = ["faults", "locks"]
