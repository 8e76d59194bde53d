"""Take snapshots of the state, compact the log, and send snapshots to followers."""
