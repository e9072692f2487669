"""Generate text with SmolLM2-135M, split by Transformers' tensor parallelism if torchrun starts this. Prints JSON."""

import json
import os
import time
from statistics import median

import torch
import torch.distributed as dist
from transformers import AutoModelForCausalLM, AutoTokenizer, LlamaConfig
from transformers.distributed import DistributedConfig

NAME, TOKENS, RUNS = "HuggingFaceTB/SmolLM2-135M-Instruct", 24, 3


def main() -> None:
    """Print the median speed after a warm-up, the tokens, and the backend."""
    options, speeds = {}, []
    if "RANK" in os.environ:  # the model's 9 heads do not divide by 2, so attention stays whole
        LlamaConfig.base_model_tp_plan = {k: v for k, v in LlamaConfig.base_model_tp_plan.items() if ".mlp." in k}
        options["distributed_config"] = DistributedConfig(tp_plan="auto")
    model = AutoModelForCausalLM.from_pretrained(NAME, dtype=torch.float32, **options).eval()
    prompt = AutoTokenizer.from_pretrained(NAME)("The ring all-reduce works by", return_tensors="pt")
    for _ in range(1 + RUNS):
        began = time.perf_counter()
        out = model.generate(**prompt, max_new_tokens=TOKENS, min_new_tokens=TOKENS, do_sample=False, pad_token_id=0)
        speeds.append(TOKENS / (time.perf_counter() - began))
    if os.environ.get("RANK", "0") == "0":
        backend = dist.group.WORLD.name() if options else "alone"
        print(json.dumps({"speed": median(speeds[1:]), "tokens": out[0].tolist(), "backend": backend}))
    if options:
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
