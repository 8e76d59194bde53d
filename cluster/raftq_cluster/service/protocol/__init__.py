"""Convert request documents to operations, and outcomes to response documents."""
