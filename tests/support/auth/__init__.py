"""Tokens, certificates, identity providers and policy servers for tests."""
