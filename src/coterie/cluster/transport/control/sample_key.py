"""Encrypts the part of a script's state that may hold samples, such as its current batch.

Checkpoints and copies of the state reach every agent and the backup. All agents can encrypt, but
only those that may receive samples get the key that decrypts.
"""

from __future__ import annotations

import hashlib
import os
from dataclasses import dataclass, field
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms

from coterie.machine.files.atomic_file import atomic_write

KEY_FILE = "samples.key"
KEY_BYTES = 32


@dataclass(frozen=True)
class SampleKey:
    """A run's key pair in hexadecimal digits. `private` is empty if it is withheld.

    >>> key = SampleKey.generate()
    >>> sealed = SampleKey(key.public).seal(b"batch")
    >>> key.open(sealed), SampleKey(key.public).open(sealed), SampleKey.generate().open(sealed)
    (b'batch', None, None)
    """

    public: str
    private: str = field(default="", repr=False)

    @classmethod
    def generate(cls, secret: bytes = b"") -> SampleKey:
        """Return the key that belongs to a secret, or else a random one."""
        private = hashlib.sha256(secret or os.urandom(KEY_BYTES)).digest()
        public = X25519PrivateKey.from_private_bytes(private).public_key()
        return cls(public.public_bytes_raw().hex(), private.hex())

    @classmethod
    def of_run(cls, run_folder: Path) -> SampleKey:
        """Return a run's key, which is created at its first start."""
        if not (path := run_folder / KEY_FILE).exists():
            with atomic_write(path, is_durable=True, is_secret=True) as partial:
                partial.write_bytes(os.urandom(KEY_BYTES))
        return cls.generate(path.read_bytes())

    def seal(self, data: bytes) -> bytes:
        """Encrypt data. The connections and checkpoints that carry it detect damage."""
        own = self.generate()
        return bytes.fromhex(self.public + own.public) + own._apply(self.public, data)

    def open(self, sealed: bytes) -> bytes | None:
        """Decrypt a result of `seal`, or return None without the matching private key."""
        if not self.private or sealed[:KEY_BYTES].hex() != self.public:
            return None
        return self._apply(sealed[KEY_BYTES : 2 * KEY_BYTES].hex(), sealed[2 * KEY_BYTES :])

    def _apply(self, public: str, data: bytes) -> bytes:
        private = X25519PrivateKey.from_private_bytes(bytes.fromhex(self.private))
        secret = private.exchange(X25519PublicKey.from_public_bytes(bytes.fromhex(public)))
        # Each message has a key of its own, so the nonce can be constant.
        stream = algorithms.ChaCha20(hashlib.sha256(secret).digest(), bytes(16))
        return Cipher(stream, mode=None).encryptor().update(data)
