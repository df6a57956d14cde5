"""The parameters and routes of llama.cpp, vLLM, SGLang, Ollama, LM Studio and OpenRouter."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from typing import Any

from coterie.serving.http.response import Refusal

# These concern caches, scheduling, hardware or statistics.
HARMLESS = frozenset(
    {
        *("cache_prompt", "id_slot", "slot_id", "n_cache_reuse", "keep_alive", "ttl", "priority"),
        *("request_id", "rid", "session_id", "timings_per_token", "return_progress", "usage"),
        *("num_thread", "num_gpu", "num_batch", "use_mmap", "use_mlock", "backend_sampling"),
        *("speculative.n_min", "speculative.n_max", "speculative.p_min"),
        # These decide how a prompt is truncated, which never happens here.
        *("n_keep", "num_keep", "n_discard", "num_ctx"),
        # These adjust samplers that `NEUTRAL` accepts only when they are off.
        *("mirostat_tau", "mirostat_eta", "dynatemp_exponent", "xtc_threshold", "dry_base"),
        *("dry_allowed_length", "dry_penalty_last_n", "dry_sequence_breakers"),
    }
)
NEUTRAL: Mapping[str, Any] = {
    **dict.fromkeys(("typical_p", "typ_p", "tfs_z", "length_penalty"), 1),
    **dict.fromkeys(("mirostat", "mirostat_mode", "dynatemp_range", "xtc_probability"), 0),
    **dict.fromkeys(("dry_multiplier", "top_a", "min_keep", "min_tokens", "n_probs"), 0),
    **dict.fromkeys(("use_beam_search", "early_stopping", "include_stop_str_in_output"), False),
    **dict.fromkeys(("post_sampling_probs", "safe_prompt", "no_repeat_ngram_size"), False),
    **dict.fromkeys(("skip_special_tokens", "spaces_between_special_tokens", "do_sample"), True),
    **{name: [] for name in ("stop_token_ids", "bad_words", "lora", "transforms")},
    **dict.fromkeys(("top_n_sigma", "repeat_last_n"), -1),
    "grammar": "",
}
SYNONYMS = {
    **dict.fromkeys(("n_predict", "num_predict", "max_new_tokens"), "max_tokens"),
    **dict.fromkeys(("max_completion_tokens", "max_output_tokens"), "max_tokens"),
    "repeat_penalty": "repetition_penalty",
    "stop_sequences": "stop",
    "random_seed": "seed",
    "n_cmpl": "n",
}
_PENALTIES = {"repeat_penalty": 1, "repetition_penalty": 1, "presence_penalty": 0}
_PENALTIES |= {"frequency_penalty": 0}
_OLLAMA_PATH = re.compile(
    r"(/v1)?/api/(chat|generate|embed|embeddings|tags|show|ps|version|pull)/?"
)


def translated(given: Mapping[str, Any], own: Collection[str]) -> dict[str, Any]:
    """Rewrite parameters as the `own` ones of a route. Raise `Refusal` if two of them differ.

    >>> translated({"n_predict": 5, "seed": -1, "top_a": 1}, ["max_tokens", "seed"])
    {'max_tokens': 5, 'top_a': 1}
    """
    found: dict[str, Any] = {}
    sources: dict[str, str] = {}
    has_penalty = any(given.get(name, off) != off for name, off in _PENALTIES.items())
    for source, written in given.items():
        name, value = (source, written) if source in own else _synonym(source, written)
        if name not in own:
            name, value = source, written
        if _is_unset(name, value) or (name == "repeat_last_n" and not has_penalty):
            continue
        value = _own_form(name, value)
        if name == "chat_template_kwargs" and isinstance(value, dict):
            earlier = found.get(name, {})
            if isinstance(earlier, dict) and earlier | value == value | earlier:
                found[name] = value = earlier | value
        if found.setdefault(name, value) != value:
            message = f"`{sources[name]}` and `{source}` differ. Send only one of them."
            raise Refusal(400, message, parameter=source)
        sources[name] = source
    return found


def _synonym(name: str, value: Any) -> tuple[str, Any]:
    match name, value:
        case "guided_json" | "json_schema", dict(schema):
            return "response_format", {"type": "json_schema", "json_schema": {"schema": schema}}
        case "structured_outputs", {"json": dict(schema), **others} if not others:
            return _synonym("json_schema", schema)
        case "enable_thinking" | "think", bool(thinks):
            return "chat_template_kwargs", {"enable_thinking": thinks}
        case "thinking", {"type": "enabled" | "disabled" as kind, **others} if not others:
            return _synonym("think", kind == "enabled")
        case "reasoning", {"enabled": bool(thinks), **others} if not others:
            return _synonym("think", thinks)
        case "reasoning", {"effort": str(effort), **others} if not others:
            return "reasoning_effort", effort
        case "think", str(effort):
            return "reasoning_effort", effort
        case "reasoning_format", "auto" | "deepseek" | "parsed" | "none" | "raw":
            return "separate_reasoning", value not in ("none", "raw")
        case "include_reasoning", True:
            return "separate_reasoning", True
        case "add_generation_prompt", bool(starts_anew):
            return "continue_final_message", not starts_anew
        case "do_sample", False:
            return "top_k", 1
    return SYNONYMS.get(name, name), value


def _is_unset(name: str, value: Any) -> bool:
    """Check for the values with which clients ask for no limit, a random seed or no biases."""
    if name in ("max_tokens", "max_completion_tokens", "seed"):
        return bool(value == -1)
    return name == "logit_bias" and value == []


def _own_form(name: str, value: Any) -> Any:
    match name, value:
        case "response_format", {"type": "json_object", "schema": dict(schema)}:
            return _synonym("json_schema", schema)[1]
        case "logit_bias", list(pairs) if all(isinstance(p, list) and len(p) == 2 for p in pairs):
            return {str(token): -100 if bias is False else bias for token, bias in pairs}
    return value


def is_ollama_path(path: str) -> bool:
    """Check whether a path belongs to Ollama's own API."""
    return _OLLAMA_PATH.fullmatch(path) is not None
