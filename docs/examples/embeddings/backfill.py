"""Print the vector of each line of a file, as JSON lines: ``python backfill.py texts.txt > vectors.jsonl``."""

import hashlib
import json
import sys
from pathlib import Path

from embeddings import app, embed
from tqdm import tqdm

import raftq

texts = {}
with app.batch():
    for text in Path(sys.argv[1]).read_text("utf-8").splitlines():
        # With a key, a second run enqueues only what is missing.
        key = hashlib.sha256(text.encode()).hexdigest()
        texts[embed.options(key=key).enqueue(text)] = text

for job in tqdm(raftq.as_completed(texts)):
    print(json.dumps({"text": texts[job], "vector": job.result()}))
