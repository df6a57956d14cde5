"""What the APIs for generated text share: one form of a request, and one stream of events."""
