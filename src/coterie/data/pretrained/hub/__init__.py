"""Downloads from the Hugging Face Hub, or from the mirror that HF_ENDPOINT names, into its cache.

`huggingface_hub` sends all requests, retries them and transfers the files. This package checks the
files' digests, which the library does not, and explains the library's errors.
"""
