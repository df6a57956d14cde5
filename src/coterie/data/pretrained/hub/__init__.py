"""Downloads from the Hugging Face Hub, or from the mirror that HF_ENDPOINT names, into its cache.

`huggingface_hub` provides the addresses, the token and the connection. It is not left to transfer
files, because it gives up after a few seconds of errors, and then deletes what has arrived.
"""
