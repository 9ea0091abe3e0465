TAGS = ["runtime"]
