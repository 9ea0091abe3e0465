"""An assistant on a language model. docs/how-to/slow-apis.md quotes it."""
