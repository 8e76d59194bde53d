"""The API of Amazon SQS, for its SDKs and the frameworks that are built on them. Source: the SQS API reference."""
