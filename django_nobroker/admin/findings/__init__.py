"""Shows the findings of the health check: who may see each, its words, and its remedies."""
