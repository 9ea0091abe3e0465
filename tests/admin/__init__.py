TAGS = ["pages"]
