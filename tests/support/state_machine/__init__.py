"""Drivers, a reference model, generators and golden data for the state machine."""
