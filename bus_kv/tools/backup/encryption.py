"""Encrypts whole files with libsodium's XChaCha20-Poly1305 (DESIGN.md, "Encryption")."""

from __future__ import annotations

import base64
import os
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path

from nacl.exceptions import CryptoError
from nacl.secret import Aead

VARIABLE = "BUS_KV_BACKUP_KEY"
MAGIC = b"bus_kv encrypted 1\n"
FINGERPRINT_BYTES = 8
KEY_FILE_BYTES_MAX = 1024


class EncryptionKey:
    def __init__(self, secret: bytes) -> None:
        self._cipher = Aead(secret)
        self._header = MAGIC + blake2b(MAGIC, key=secret, digest_size=FINGERPRINT_BYTES).digest()

    @classmethod
    def load(cls, file: Path | None) -> EncryptionKey | None:
        """Return the key in this file, or else the one in the environment, if any. Raises ValueError."""
        if file is not None:
            try:
                with file.open("rb") as stream:
                    text = stream.read(KEY_FILE_BYTES_MAX).decode(errors="replace")
            except OSError as error:
                raise ValueError(f"cannot read the key file {file}: {error.strerror}") from None
        elif VARIABLE in os.environ:  # an empty one is a mistake, and must not turn the encryption off
            text = os.environ[VARIABLE]
        else:
            return None
        for decode in (bytes.fromhex, base64.b64decode):
            with suppress(ValueError):
                if len(secret := decode(text.strip())) == Aead.KEY_SIZE:
                    return cls(secret)
        raise ValueError(
            f"{file or VARIABLE} must have a key of 32 bytes in hex or base64: create one with `openssl rand -hex 32`"
        )

    def encrypt(self, path: str, data: bytes) -> bytes:
        """The path is authenticated too, so that no file can stand in for another."""
        return self._header + self._cipher.encrypt(data, path.encode())

    def decrypt(self, path: str, data: bytes) -> bytes | None:
        """Return None unless this key has encrypted the data for this path."""
        try:
            return self._cipher.decrypt(data[len(self._header) :], path.encode())
        except (CryptoError, ValueError):
            return None

    def is_other_in(self, data: bytes) -> bool:
        """Return whether the header of the data names another key."""
        return data.startswith(MAGIC) and len(data) > len(self._header) and not data.startswith(self._header)
