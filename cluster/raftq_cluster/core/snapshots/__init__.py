"""Convert the whole state to and from records, for restarts, followers, exports and digests."""
