TAGS = ["locks"]
