"""Key agreement, masks, sealing and secret sharing, from `cryptography` and PyCryptodome."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np
from Crypto.Protocol.SecretSharing import Shamir
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from coterie.sync.privacy.mechanism import Integers
from coterie.sync.privacy.secure_sum.wire import KEY_BYTES, WORD, ProtocolError

_NONCE = bytes(12)  # each key seals one message
_CHUNK_WORDS = 16_384  # a mask is added while it is still in the cache


@dataclass(frozen=True)
class SessionKeys:
    """Derives all keys of one sum, each for a single purpose."""

    session: bytes

    def public_key(self, seed: bytes) -> bytes:
        """Return the X25519 public key of a seed."""
        return self._private_key(seed).public_key().public_bytes_raw()

    def agree(self, seed: bytes, public_key: bytes) -> bytes:
        """Compute the shared secret of a seed's owner and a public key's owner."""
        try:
            return self._private_key(seed).exchange(X25519PublicKey.from_public_bytes(public_key))
        except ValueError:
            raise ProtocolError("keys", "an X25519 public key", "a point of low order") from None

    def commit(self, secret: bytes) -> bytes:
        """Return a hash commitment to a random secret."""
        return self._derive(secret, "commitment")

    def seal(self, secret: bytes, sender: int, receiver: int, data: bytes) -> bytes:
        """Encrypt and authenticate data for one receiver."""
        return self._cipher(secret, sender, receiver).encrypt(_NONCE, data, None)

    def unseal(self, secret: bytes, sender: int, receiver: int, data: bytes) -> bytes | None:
        """Decrypt sealed data, or return None if it is not authentic."""
        try:
            return self._cipher(secret, sender, receiver).decrypt(_NONCE, data, None)
        except InvalidTag:
            return None

    def add_mask(self, values_N: Integers, secret: bytes, sign: int) -> None:
        """Add a secret's AES-CTR key stream in place, or subtract it if `sign` is negative."""
        cipher = Cipher(algorithms.AES(self._derive(secret, "mask")), modes.CTR(bytes(16)))
        stream = cipher.encryptor()
        zeros = bytes(8 * _CHUNK_WORDS)
        apply = np.add if sign > 0 else np.subtract
        for start in range(0, len(values_N), _CHUNK_WORDS):
            part = values_N[start : start + _CHUNK_WORDS]
            apply(part, np.frombuffer(stream.update(zeros[: part.nbytes]), WORD), out=part)

    def _private_key(self, seed: bytes) -> X25519PrivateKey:
        return X25519PrivateKey.from_private_bytes(self._derive(seed, "private key"))

    def _cipher(self, secret: bytes, sender: int, receiver: int) -> ChaCha20Poly1305:
        return ChaCha20Poly1305(self._derive(secret, f"shares from {sender} to {receiver}"))

    def _derive(self, secret: bytes, purpose: str) -> bytes:
        info = f"coterie secure sum 1: {purpose}".encode()
        return HKDF(SHA256(), KEY_BYTES, self.session, info).derive(secret)


def deal_shares(seed: bytes, num_needed: int, num_clients: int) -> dict[int, bytes]:
    """Split a seed into Shamir shares, keyed by the number of the client that holds each."""
    return dict(Shamir.split(num_needed, num_clients, seed, False))


def combine_shares(shares: Mapping[int, bytes], num_needed: int) -> bytes:
    """Recover a seed from at least `num_needed` shares."""
    return Shamir.combine(sorted(shares.items())[:num_needed], False)
