TAGS = ["locks", "plans"]
