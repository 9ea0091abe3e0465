TAGS = ["dialect", "driver", "inserts", "locks", "writes"]
