"""Peers and reference models for the text protocol and EntroQ's protocols."""
