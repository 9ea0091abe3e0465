"""Jobs that run ffmpeg and a local model. They follow docs/how-to/heavy-jobs.md."""
