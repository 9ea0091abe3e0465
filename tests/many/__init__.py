TAGS = ["writes"]
