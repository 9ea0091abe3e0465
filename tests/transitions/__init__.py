TAGS = ["dialect", "inserts", "locks", "writes"]
