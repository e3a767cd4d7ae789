"""Chunks for the verb `import`."""

from collections.abc import Mapping

import pyarrow as pa

from bus_kv.protocol.imports import encode_chunk


def chunk_of(values: Mapping[bytes, bytes], expires_at: int = 0, **times: int) -> bytes:
    """Encode the values by position, in the order given."""
    columns = {name: [ms] * len(values) for name, ms in {"expires_at": expires_at, **times}.items()}
    return encode_chunk(pa.table({"key": [*values], "value": [*values.values()], **columns}))
