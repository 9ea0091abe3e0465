TAGS = ["locks", "writes"]
