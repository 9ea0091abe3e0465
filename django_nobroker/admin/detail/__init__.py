"""The page of a single job: its timeline, its actions, and the payload editor."""
