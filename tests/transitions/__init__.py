TAGS = ["inserts", "locks", "writes"]
