"""The model. Only the workers import this module. It knows nothing of raftq."""

import numpy as np
import onnxruntime
from huggingface_hub import hf_hub_download
from tokenizers import Padding, Tokenizer, Truncation

NAME = "Xenova/all-MiniLM-L6-v2"
MAX_TOKENS = 256


class Model:
    def __init__(self) -> None:
        self.tokenizer = Tokenizer.from_pretrained(NAME).compile()
        # Not a quantized file: with those, a text's vector depends on the other texts of its batch.
        self.session = onnxruntime.InferenceSession(hf_hub_download(NAME, "onnx/model.onnx"))

    def embed(self, texts: list[str]) -> np.ndarray:
        """Return a row of 384 numbers for each text: the mean of its tokens' vectors, scaled to length 1."""
        encodings = self.tokenizer.encode_batch(
            texts, padding=Padding(), truncation=Truncation(MAX_TOKENS)
        )
        ids = np.array([encoding.ids for encoding in encodings])
        mask = np.array([encoding.attention_mask for encoding in encodings])
        inputs = {"input_ids": ids, "attention_mask": mask, "token_type_ids": np.zeros_like(ids)}
        (tokens,) = self.session.run(["last_hidden_state"], inputs)
        sums = (tokens * mask[:, :, None]).sum(axis=1)
        return sums / np.linalg.norm(sums, axis=1, keepdims=True)
