TAGS = {"locks"}
