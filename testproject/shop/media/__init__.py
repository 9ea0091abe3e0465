"""Jobs that run ffmpeg and a local model. docs/how-to/heavy-jobs.md quotes them."""
