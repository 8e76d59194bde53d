-- Each node publishes a digest of its tokens, so that the others can warn if theirs differ.
ALTER TABLE raftq.member ADD COLUMN tokens_digest text;
