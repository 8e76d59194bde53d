"""raftq under the servers, tracers and libraries that copy or patch its process: ``scripts/e2e hosts``."""
