TAGS = ["driver", "inserts", "locks", "writes"]
