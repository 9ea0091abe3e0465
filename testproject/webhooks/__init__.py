"""The finished app of docs/how-to/webhooks.md. A test keeps its code equal to that page."""
