"""An assistant on a language model. It follows docs/how-to/slow-apis.md."""
